"""The callback that a federated strategy brings along, for the hooks that Lightning gives to callbacks only."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from functools import partial
from typing import Any

from torch.optim import Optimizer

from lightning_fed._lightning import Callback, LightningModule, Trainer, rank_zero_warn
from lightning_fed._lightning.patches import unpatched_state
from lightning_fed.federation.callbacks.lightning_callbacks import adapt_callbacks
from lightning_fed.federation.callbacks.probes import guard_early_probes, note_original_parameters, probe_tensors
from lightning_fed.federation.checkpoints.preemption import Preemption
from lightning_fed.federation.checkpoints.saving import FLAGS, KEY, LAST_STEP, UNFROZEN
from lightning_fed.federation.checkpoints.unfinished_epoch import count_epoch_as_begun
from lightning_fed.federation.checks.runtime_checks import (
    agree_on_monitors,
    warn_of_kept_state,
    warn_of_late_buffers,
    warn_of_stale_averages,
    warn_of_unequal_counts,
    warn_of_unset_buffers,
)
from lightning_fed.federation.data.training_data import set_up_whole
from lightning_fed.federation.data.visible_loader import show_minibatches
from lightning_fed.federation.fit import Fit
from lightning_fed.federation.rounds.consensus import warn_of_last_model
from lightning_fed.federation.rounds.ends import cut_round
from lightning_fed.federation.steps.hooks_in_use import EngineCallback, is_in_use
from lightning_fed.federation.steps.own_metrics import OwnMetrics
from lightning_fed.federation.trainer.checkpoint_folders import claim_folders, look_on_all_disks
from lightning_fed.federation.trainer.epoch_length import EpochLength
from lightning_fed.federation.trainer.hook_seeds import seed_hooks
from lightning_fed.federation.trainer.schedules import adapt_schedules
from lightning_fed.federation.trainer.validation_times import ValidationTimes
from lightning_fed.module_state.shared_values import is_users


class Companion(EngineCallback):
    """Begins rounds, publishes logs, and watches monitors. First of the Trainer's callbacks.

    Args:
        fit: the parts of the engine that run the present fit.
    """

    def __init__(self, fit: Fit) -> None:
        self.fit, self.federation = fit, fit.federation
        self._preemption: Preemption | None = None
        self._validation: ValidationTimes | None = None
        self._flags: dict[str, bool] = {}
        self._before_start_hooks: Callable[[], None] | None = None

    @classmethod
    def accompany(cls, trainer: Trainer, fit: Fit) -> None:
        """Become the first callback of a Trainer, until its run ends."""
        fit.patches.close()  # those of a call that this one is nested in
        companion, fit.unfrozen = cls(fit), []
        trainer.callbacks = [companion, *callbacks_of_user(trainer)]  # type: ignore[attr-defined]
        companion._attach(trainer)

    def _attach(self, trainer: Trainer) -> None:
        self.fit.patches.set(trainer, "__reduce_ex__", partial(reduce_trainer, trainer))
        if trainer.state.fn == "fit":  # a data module's setup precedes ours, and may request the loader
            length = self.federation.class_for(EpochLength)(self.federation, trainer, self.fit.patches)
            self._validation = ValidationTimes(self.federation, trainer, length.steps, self.fit.patches)
            show_minibatches(trainer, length.shown, self.fit.patches)

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        patches = self.fit.patches
        # Every batch would begin with a broadcast that keeps the ranks in lock step, and that pairs with other
        # collectives as soon as one rank has more batches.
        patches.set(trainer.fit_loop.epoch_loop, "_broadcast_sigterm_tensor", lambda: None)
        for extension in self.federation.extensions:
            extension.setup(trainer, patches)
        # What steps log is reduced over ranks already; what hooks log is compared.
        patches.ignore_warning(r"It is recommended to use `self\.log\(.*sync_dist=True")
        if self.federation.ranks.site.world_size > 1:
            from lightning_fed.federation.trainer.uneven_ranks import allow_uneven_ranks

            allow_uneven_ranks(self.fit, pl_module)
        patches.hide_from_copies(pl_module)
        patches.wrap(trainer._checkpoint_connector, "dump_checkpoint", partial(without_patched_hooks, trainer))
        look_on_all_disks(self.federation.ranks, trainer, patches)
        note_original_parameters(pl_module)
        if stage == "fit":
            adapt_schedules(trainer, self.fit)
            patches.wrap(trainer.fit_loop, "setup_data", partial(set_up_whole, trainer))
            # The federation restores the data positions itself, and warns if it cannot.
            patches.ignore_warning("You're resuming from a checkpoint that ended before the epoch ended")
            seed_hooks(trainer, self.federation, patches)
            adapt_callbacks(
                trainer, pl_module, self.federation, patches, lambda name: self.fit.running.has_logged(name)
            )
            self._preemption = Preemption(self.federation, trainer, patches)

    def on_fit_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        self.federation.bank.unfrozen += self.fit.unfrozen
        if not trainer.fast_dev_run:  # type: ignore[attr-defined]  # which saves nothing
            claim_folders(self.fit, trainer)
        if trainer.world_size == 1:
            # Optuna's pruning callback, for one, otherwise waits to be polled after the fit, and prunes nothing.
            self.fit.patches.override(trainer._accelerator_connector, is_distributed=False)

    def on_save_checkpoint(self, trainer: Trainer, pl_module: LightningModule, checkpoint: dict[str, Any]) -> None:
        for extension in self.federation.extensions:
            extension.on_save_checkpoint(checkpoint)

    def on_load_checkpoint(self, trainer: Trainer, pl_module: LightningModule, checkpoint: dict[str, Any]) -> None:
        if self._validation is not None or self.federation.policy.evaluate != "consensus":  # clients are restored
            self.fit.unfrozen = checkpoint.get(UNFROZEN, [])
        if self._validation is not None:
            self._flags = checkpoint.get(FLAGS, {})
            if last_step := checkpoint.get(KEY, {}).get(LAST_STEP):  # which has callbacks if scores steer training
                self._validation.was_stopped = True
                self._validation.has_validated = "callbacks" not in last_step["entries"]
        for extension in self.federation.extensions:
            extension.on_load_checkpoint(checkpoint)

    def on_exception(self, trainer: Trainer, pl_module: LightningModule, exception: BaseException) -> None:
        self._restore(trainer)  # Lightning calls no teardown hook after an exception
        if self._preemption is not None:
            self._preemption.after_exception(exception, self.fit.is_within_joint_step)

    def teardown(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        self._restore(trainer)

    def _restore(self, trainer: Trainer) -> None:
        """Undo all changes to the module, the Trainer and its callbacks."""
        self.fit.patches.close()
        trainer.callbacks = callbacks_of_user(trainer)  # type: ignore[attr-defined]  # another Trainer may get them

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        patches = self.fit.patches
        count_epoch_as_begun(trainer.fit_loop)
        self.fit.joint_step.local.flags.load(self._flags)
        self.federation.align_parameters()
        OwnMetrics.follow(trainer, self.fit.joint_step.local.logs, patches)
        if probes := probe_tensors(self.federation, pl_module):
            from lightning_fed.federation.callbacks.probe_statistics import protect_batch_norm

            protect_batch_norm(probes, pl_module, patches)
        patches.enter_context(guard_early_probes(self.federation, pl_module, self._is_in_step))
        if self.federation.policy.optimizer_state == "keep":
            from lightning_fed.federation.callbacks.optimizer_resets import share_optimizer_resets

            share_optimizer_resets(self.federation, pl_module, patches)
        if not pl_module.automatic_optimization:  # only now: Lightning's first call would drop resumed gradients
            from lightning_fed.federation.trainer.hook_gradients import watch_hook_gradients

            self.fit.joint_step.manual.share_zero_grad(patches)
            watch_hook_gradients(self.fit, trainer)
        if self.fit.joint_step.local.has_context:  # each client's turn sets it
            patches.set(pl_module, "client_context", getattr(pl_module, "client_context", {}))
        # Lightning would look at the signature of `training_step` again for every batch.
        patches.set(trainer.fit_loop.epoch_loop, "_build_kwargs", self._arguments_of_step)
        patches.wrap(trainer.fit_loop.epoch_loop.val_loop, "on_run_start", partial(self._start_validation, trainer))
        patches.wrap(trainer.fit_loop.epoch_loop.val_loop, "on_run_end", self.fit.running.end_validation)
        if is_in_use("on_train_epoch_end", pl_module):
            patches.wrap_hook(pl_module, "on_train_epoch_end", self.fit.running.run_end_hook)
        self._follow_epoch_hooks(trainer)

    def _follow_epoch_hooks(self, trainer: Trainer) -> None:
        owners: list[Any] = [trainer.lightning_module, *callbacks_of_user(trainer)]
        owners += [*map(type, owners)]  # the engine may have wrapped an object's hook

        def has_own(*hooks: str) -> bool:
            return any(is_users(getattr(getattr(each, hook), "__module__", None)) for each in owners for hook in hooks)

        reloads = trainer.reload_dataloaders_every_n_epochs  # type: ignore[attr-defined]
        ends_steps = has_own("on_train_batch_end")
        if reloads or ends_steps or has_own("on_train_epoch_end", "on_validation_epoch_end", "on_validation_end"):
            from lightning_fed.federation.trainer.end_hook_values import EndHookValues

            EndHookValues(self.fit, trainer, ends_steps)
        if trainer.ckpt_path and trainer.global_step and has_own("on_train_batch_start"):
            from lightning_fed.federation.trainer.resumed_passes import watch_resumed_passes

            watch_resumed_passes(self.fit, trainer)
        if has_own("on_train_epoch_start"):
            from lightning_fed.federation.trainer.start_hook_values import StartHookValues

            values = StartHookValues(trainer, self.fit.running.of_start_hooks)
            self.fit.patches.hide_from_copies(trainer.strategy)
            self.fit.patches.wrap(trainer.strategy, "on_train_start", values.restore)
            self.fit.patches.wrap(trainer.fit_loop, "on_advance_start", values.after_hooks)
            self._before_start_hooks = values.before_hooks

    def _is_in_step(self) -> bool:
        return self.fit.is_within_joint_step and not self.fit.joint_step.hooks.callbacks.is_calling

    def _arguments_of_step(self, kwargs: OrderedDict[str, Any], batch: Any, batch_idx: int) -> OrderedDict[str, Any]:
        kwargs["batch"] = batch
        if self.fit.joint_step.local.takes_batch_idx:
            kwargs["batch_idx"] = batch_idx
        return kwargs

    def on_train_epoch_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        self.federation.align_parameters()
        if self._before_start_hooks is not None:
            self._before_start_hooks()

    def on_before_optimizer_step(self, trainer: Trainer, pl_module: LightningModule, optimizer: Optimizer) -> None:
        self.fit.joint_step.local.before_optimizer_step(optimizer)

    def on_train_batch_end(
        self, trainer: Trainer, pl_module: LightningModule, outputs: Any, batch: Any, batch_idx: int
    ) -> None:
        self.fit.joint_step.end_batch()
        self.fit.between_steps.seal()
        for extension in self.federation.extensions:
            extension.end_batch()
        if self._preemption is not None:
            self._preemption.look(self.federation.position.joint_batch.is_last_of_round)
        self.federation.align_parameters()

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        for extension in reversed(self.federation.extensions):
            extension.end_training(trainer)
        self.federation.align_parameters()

    def on_train_epoch_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        federation, ranks = self.federation, self.federation.ranks
        self.fit.running.take()
        self._end_round(trainer)  # first, as at a site that has finished the round
        for extension in federation.extensions:
            extension.end_epoch(trainer)
        ranks.publish_training_logs(self.fit.joint_step.local.logs)
        self.fit.running.end_epoch()
        if federation.consensus.is_stale or federation.joint_index:  # ended early; a save may have left a client bound
            self.fit.between_steps.before_validation()
            federation.consensus.refresh()
        warn_of_unequal_counts(federation)
        warn_of_unset_buffers(federation)
        warn_of_late_buffers(federation)
        warn_of_kept_state(federation)
        warn_of_stale_averages(federation)
        if ranks.world_size > 1:
            from lightning_fed.federation.checks.replica_drift import warn_of_unequal_replicas

            warn_of_unequal_replicas(federation)
        federation.position.begin_epoch(federation.round)
        federation.align_parameters()
        # Else Lightning leaves out the schedulers that look at a metric, if the run was resumed in this epoch.
        trainer.fit_loop._restarting = False

    def _end_round(self, trainer: Trainer) -> None:
        """If something has ended the epoch within a round: `max_steps`, a callback or the module."""
        federation = self.federation
        if not federation.joint_index:
            if federation.sources is not None:
                federation.sources.drop_loaded()
            return
        if federation.ranks.is_elastic or len(federation.algorithm.phases) > 1:
            rank_zero_warn(
                f"epoch {trainer.current_epoch} ended within round {federation.round} (after {federation.joint_index} "
                "Trainer steps), which continues in the next epoch: a round cannot end early with fault tolerance or "
                "with several phases. End fits by max_epochs."
            )
            if federation.sources is not None:  # a hook may have ended the epoch before a step that was read
                federation.sources.close(federation.round, federation.joint_index)
        else:
            stops = trainer.should_stop and trainer.fit_loop._can_stop_early
            with self.fit.between_steps.engine_at_work():
                cut_round(federation, is_last=stops or 0 < trainer.max_steps <= trainer.global_step)
        self.fit.between_steps.end_epoch()

    def _start_validation(self, trainer: Trainer, run_hooks: Callable[[], None]) -> None:
        """Before ``on_validation_model_eval``, which precedes all callbacks and may swap weights in too."""
        self.fit.between_steps.before_validation()
        fit_loop = trainer.fit_loop
        if fit_loop.epoch_loop._is_training_done or (trainer.should_stop and fit_loop._can_stop_early):
            self._end_round(trainer)
        if self.federation.policy.evaluate != "clients":
            interval = f"val_check_interval={getattr(trainer, 'val_check_interval', 'a time')}"
            warn_of_last_model(self.federation, f"validation ({interval})", "validate once an epoch")
        self.fit.running.enter_validation()
        self.federation.consensus.refresh()
        run_hooks()

    def on_validation_epoch_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        self.fit.evaluation.publish()

    def on_test_epoch_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        self.fit.evaluation.publish()

    def on_test_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        self.fit.evaluation.end()

    def on_validation_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        self.fit.evaluation.end()
        if trainer.state.fn == "fit":
            agree_on_monitors(self.federation, trainer)


def reduce_trainer(trainer: Trainer, protocol: int) -> Any:
    """The Trainer's ``__reduce_ex__``: a new process gets a snapshot."""
    from lightning_fed.federation.data.trainer_snapshot import reduce_for_worker

    return reduce_for_worker(trainer) or type(trainer).__reduce_ex__(trainer, protocol)


def callbacks_of_user(trainer: Trainer) -> list[Callback]:
    """All but the companion."""
    callbacks: list[Callback] = trainer.callbacks  # type: ignore[attr-defined]
    return [callback for callback in callbacks if not isinstance(callback, Companion)]


def without_patched_hooks(trainer: Trainer, dump: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Make a checkpoint. A callback's ``state_dict`` may return all of its attributes."""
    states = (checkpoint := dump(*args, **kwargs)).get("callbacks")
    for callback in callbacks_of_user(trainer) if isinstance(states, dict) else ():
        if callback.state_key in states:
            states[callback.state_key] = unpatched_state(callback, states.get, callback.state_key)
    return checkpoint
