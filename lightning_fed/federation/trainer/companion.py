"""The callback that a federated strategy brings along, for the hooks that Lightning gives to callbacks only."""

from __future__ import annotations

import warnings
from collections import OrderedDict
from collections.abc import Callable
from functools import partial
from typing import Any

from lightning.pytorch import Callback, LightningModule, Trainer
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint
from lightning.pytorch.utilities.rank_zero import rank_zero_warn
from torch.optim import Optimizer
from torch.utils.data import DataLoader

from lightning_fed.federation.checkpoints.preemption import Preemption
from lightning_fed.federation.plan.joint_batch import JointBatch
from lightning_fed.federation.rounds.consensus import warn_of_last_model
from lightning_fed.federation.rounds.ends import begin_epoch, cut_round
from lightning_fed.federation.steps.hooks_in_use import EngineCallback, is_in_use
from lightning_fed.federation.steps.own_metrics import OwnMetrics
from lightning_fed.federation.trainer.fit import Fit
from lightning_fed.federation.trainer.lightning_callbacks import adapt_callbacks


class Companion(EngineCallback):
    """Begins rounds, publishes logs, and watches monitors. First of the Trainer's callbacks.

    Args:
        fit: the parts of the engine that run the present fit.
    """

    def __init__(self, fit: Fit) -> None:
        self.fit, self.federation = fit, fit.federation
        self._preemption: Preemption | None = None

    @classmethod
    def accompany(cls, trainer: Trainer, fit: Fit) -> None:
        """Become the first callback of a Trainer, until its run ends."""
        trainer.callbacks = [cls(fit), *callbacks_of_user(trainer)]  # type: ignore[attr-defined]

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        # Every batch would begin with a broadcast that keeps the ranks in lock step, and that pairs with other
        # collectives as soon as one rank has more batches.
        trainer.fit_loop.epoch_loop._broadcast_sigterm_tensor = lambda: None  # type: ignore[method-assign]
        if self.federation.ranks.is_elastic:
            self._leave_to_leader(trainer)
            if not self.federation.ranks.is_global_zero:
                self._log_apart(trainer)
        # What steps log is reduced over ranks already; what hooks log is compared if it is monitored.
        warnings.filterwarnings("ignore", r"It is recommended to use `self\.log\(.*sync_dist=True")
        before_transfer = type(pl_module)._on_before_batch_transfer
        owners = [owner for owner in (pl_module, trainer.datamodule) if owner is not None]  # type: ignore[attr-defined]
        has_hook = any(is_in_use("on_before_batch_transfer", owner) for owner in owners)

        def of_each_client(batch: Any, dataloader_idx: int = 0) -> Any:
            if not isinstance(batch, JointBatch):
                return before_transfer(pl_module, batch, dataloader_idx)
            if has_hook:
                batch.replace(lambda minibatch: before_transfer(pl_module, minibatch, dataloader_idx), one_by_one=True)
            return batch

        pl_module.__dict__["_on_before_batch_transfer"] = of_each_client

        if stage == "fit":
            adapt_callbacks(trainer, pl_module, self.federation)
            self._preemption = Preemption(self.federation, trainer)

    def on_fit_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Refuse to save where another run does: each would delete what it takes for its own."""
        if trainer.fast_dev_run:  # type: ignore[attr-defined]  # which saves nothing
            return
        ranks, callbacks = self.federation.ranks, trainer.checkpoint_callbacks
        saving = [callback for callback in callbacks if isinstance(callback, ModelCheckpoint)]
        folders = [callback.dirpath for callback in saving if callback.save_top_k or callback.save_last]
        wrong = self.fit.folders.claim(filter(None, folders), saves=ranks.is_global_zero)
        if wrong := ranks.gather_plain(wrong)[0]:
            why = (
                f"{wrong}: give this one a folder of its own (the `dirpath` of ModelCheckpoint, or the Trainer's "
                "`default_root_dir`)."
            )
            if self.fit.peers is not None:
                self.fit.peers.refuse(why)
            raise ValueError(why)

    def on_exception(self, trainer: Trainer, pl_module: LightningModule, exception: BaseException) -> None:
        if self._preemption is not None:
            self._preemption.after_exception(exception, self.fit.is_within_joint_step)
            self._preemption.forget()

    def teardown(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        if self._preemption is not None:
            self._preemption.forget()
            self._preemption = None
        pl_module.__dict__.pop("_on_before_batch_transfer", None)
        self.fit.end_hooks()
        OwnMetrics.leave(trainer)
        for replaced in ("_broadcast_sigterm_tensor", "_should_check_val_fx", "_build_kwargs"):
            trainer.fit_loop.epoch_loop.__dict__.pop(replaced, None)
        callbacks: list[Callback] = trainer.callbacks  # type: ignore[attr-defined]
        for callback in callbacks:
            for replaced in ("_should_skip_check", "_should_skip_saving_checkpoint", "on_train_batch_end", "_update"):
                callback.__dict__.pop(replaced, None)
        trainer.callbacks = callbacks_of_user(trainer)  # type: ignore[attr-defined]  # another Trainer may get them

    def _log_apart(self, trainer: Trainer) -> None:
        """A rank that takes over must log beside what other leaders have logged: a CSVLogger would delete that."""
        for logger in trainer.loggers:
            if getattr(logger, "_experiment", None) is None and hasattr(logger, "_version"):
                version = f"version_{logger.version}" if isinstance(logger.version, int) else logger.version
                logger._version = f"{version}_rank_{self.federation.ranks.global_rank}"

    def _leave_to_leader(self, trainer: Trainer) -> None:
        """In an elastic federation one rank validates, and only there callbacks find the metrics that they monitor."""
        ranks, loop = self.federation.ranks, trainer.fit_loop.epoch_loop
        is_due = loop._should_check_val_fx
        loop._should_check_val_fx = lambda data_fetcher: (  # type: ignore[method-assign]
            ranks.is_global_zero and is_due(data_fetcher)
        )
        callbacks: list[Callback] = trainer.callbacks  # type: ignore[attr-defined]
        for callback in callbacks:
            for skips in ("_should_skip_check", "_should_skip_saving_checkpoint"):
                if isinstance(callback, (EarlyStopping, ModelCheckpoint)) and hasattr(type(callback), skips):
                    callback.__dict__[skips] = partial(self._is_not_mine, getattr(type(callback), skips), callback)

    def _is_not_mine(self, skips: Callable[[Any, Trainer], bool], callback: Callback, trainer: Trainer) -> bool:
        return not self.federation.ranks.is_global_zero or skips(callback, trainer)

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        loader = trainer.fit_loop._combined_loader
        if loader is not None and not isinstance(loader.iterables, DataLoader):
            raise ValueError(
                f"{len(loader.flattened)} training loaders were given in a {type(loader.iterables).__name__}, but a "
                "client draws its minibatches from one that stands alone: combine the data sets, or call one loader "
                "inside a collate function."
            )

        OwnMetrics.follow(trainer, self.fit.joint_step.local.logs)
        # Lightning would look at the signature of `training_step` again for every batch.
        trainer.fit_loop.epoch_loop._build_kwargs = self._arguments_of_step  # type: ignore[method-assign]

    def _arguments_of_step(self, kwargs: OrderedDict[str, Any], batch: Any, batch_idx: int) -> OrderedDict[str, Any]:
        kwargs["batch"] = batch
        if self.fit.joint_step.local.takes_batch_idx:
            kwargs["batch_idx"] = batch_idx
        return kwargs

    def _check_unchanged(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Before an epoch's first step, when all hooks have done what they do at its start.

        Raises:
            ValueError: if parameters or a setting have changed that a federation was made for.
        """
        in_rows = {id(parameter) for parameter in self.federation.bank.parameters}
        thawed = [
            name for name, value in pl_module.named_parameters() if value.requires_grad and id(value) not in in_rows
        ]
        if thawed:
            raise ValueError(
                f"the parameters {thawed[:5]} became trainable during the fit, but rows hold those that were trainable "
                "at its start, so clients would share them unknowingly: set requires_grad before the fit, or unfreeze "
                "them in a callback of the class BaseFinetuning."
            )
        work = self.federation.sampler.work
        if trainer.accumulate_grad_batches != work.accumulate:
            raise ValueError(
                f"accumulate_grad_batches changed from {work.accumulate} to {trainer.accumulate_grad_batches} during "
                "the fit, but a federation's rounds are planned with a fixed number: set it in the Trainer alone."
            )

    def on_train_batch_start(self, trainer: Trainer, pl_module: LightningModule, batch: Any, batch_idx: int) -> None:
        if batch_idx == 0:
            self._check_unchanged(trainer, pl_module)

    def on_before_optimizer_step(self, trainer: Trainer, pl_module: LightningModule, optimizer: Optimizer) -> None:
        self.fit.joint_step.local.before_optimizer_step(optimizer)

    def on_train_batch_end(
        self, trainer: Trainer, pl_module: LightningModule, outputs: Any, batch: Any, batch_idx: int
    ) -> None:
        with self.fit.joint_step.hooks.named("training_step"):  # callbacks may log the same names in this hook
            self.fit.joint_step.local.logs.publish_step()
        self.fit.between_steps.seal()
        if self._preemption is not None:
            self._preemption.look(self.federation.joint_batch.is_last_of_round)

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        peers = self.fit.peers
        if peers is not None:
            peers.survivors.end()
            if self.federation.ranks.is_global_zero and trainer.should_stop and not peers.is_stopped:
                peers.stop()

    def on_train_epoch_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        federation, peers = self.federation, self.fit.peers
        if peers is not None and peers.is_stopped:
            trainer.should_stop = True
        self.fit.running.take()
        self.fit.joint_step.local.logs.publish_epoch(federation.ranks.gather_training_logs)
        self.fit.running.end_epoch()
        self._end_round(trainer)
        begin_epoch(federation)
        # Else Lightning leaves out the schedulers that look at a metric, if the run was resumed in this epoch.
        trainer.fit_loop._restarting = False

    def _end_round(self, trainer: Trainer) -> None:
        """If something has ended the epoch within a round: `max_steps`, a callback or the module."""
        federation = self.federation
        if not federation.joint_index:
            return
        if federation.ranks.is_elastic or len(federation.algorithm.phases) > 1:
            rank_zero_warn(
                f"epoch {trainer.current_epoch} ended within round {federation.round} (after "
                f"{federation.joint_index} joint steps), which goes on in the next epoch: ranks that may die, and "
                "algorithms whose rounds have several phases, cannot end it early. End fits by max_epochs."
            )
        else:
            cut_round(federation, is_last=trainer.should_stop or 0 < trainer.max_steps <= trainer.global_step)
        self.fit.between_steps.end_epoch()

    def on_validation_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        if trainer.state.fn != "fit" or trainer.sanity_checking:
            return
        fit_loop = trainer.fit_loop
        if fit_loop.epoch_loop._is_training_done or (trainer.should_stop and fit_loop._can_stop_early):
            self._end_round(trainer)
        if self.federation.policy.evaluate != "clients":
            interval = f"val_check_interval={getattr(trainer, 'val_check_interval', 'a time')}"
            warn_of_last_model(self.federation, f"validation ({interval})", "validate once an epoch")
        self.fit.running.enter_validation()

    def on_validation_epoch_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        self.fit.evaluation.publish()

    def on_test_epoch_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        self.fit.evaluation.publish()

    def on_test_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        self.fit.evaluation.sort_results()

    def on_validation_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        self.fit.evaluation.sort_results()
        if trainer.state.fn == "fit":
            self._check_monitors(trainer)

    def _check_monitors(self, trainer: Trainer) -> None:
        """Refuse a monitored metric that ranks disagree on: they would save and stop at different times.

        Runs after each validation, that of the sanity check included, which comes before the first training step
        (unless ``num_sanity_val_steps=0``).

        Raises:
            ValueError: naming the metric and each rank's value.
        """
        callbacks: list[Callback] = trainer.callbacks  # type: ignore[attr-defined]
        monitors = [c.monitor for c in callbacks if isinstance(c, (ModelCheckpoint, EarlyStopping))]
        monitors += [config.monitor for config in trainer.lr_scheduler_configs if config.reduce_on_plateau]
        metrics = trainer.callback_metrics
        mine = {name: float(metrics[name]) for name in monitors if name is not None and name in metrics}
        ranks = self.federation.ranks.gather_plain(mine)
        for name in {name for values in ranks for name in values}:
            values = [values.get(name) for values in ranks]
            if len({str(value) for value in values}) > 1:
                raise ValueError(
                    f"the monitored metric {name!r} differs between ranks ({values}; None: not logged), so they would "
                    "save and stop at different times: log it in `validation_step`, where it is reduced over ranks, or "
                    "with sync_dist=True."
                )


def callbacks_of_user(trainer: Trainer) -> list[Callback]:
    """All but the companion."""
    callbacks: list[Callback] = trainer.callbacks  # type: ignore[attr-defined]
    return [callback for callback in callbacks if not isinstance(callback, Companion)]
