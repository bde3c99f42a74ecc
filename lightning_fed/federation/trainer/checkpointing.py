"""What happens when Lightning saves, loads and removes a checkpoint."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, Protocol

from torch.optim import Optimizer

from lightning_fed._lightning import CheckpointIO, LightningModule, Trainer, TrainerFn, rank_zero_info, rank_zero_warn
from lightning_fed._lightning.patches import Patch, Patches
from lightning_fed.compat.storage import upgrade_checkpoint, versioned
from lightning_fed.federation.algorithm import AUXILIARY
from lightning_fed.federation.checkpoints.disks import Disk, find_disk
from lightning_fed.federation.checkpoints.durable_files import path_of
from lightning_fed.federation.checkpoints.folders import saving_callbacks
from lightning_fed.federation.checkpoints.protection import protect
from lightning_fed.federation.checkpoints.requeue import agree_with_requeues
from lightning_fed.federation.checkpoints.saving import (
    FLAGS,
    OF_END_HOOKS,
    OF_START_HOOKS,
    UNFROZEN,
    CheckpointWriter,
    remove_checkpoint,
    remove_replaced,
    running_of,
)
from lightning_fed.federation.checkpoints.settings import require_equal
from lightning_fed.federation.checkpoints.stopped_fits import (
    LastStep,
    copy_last_step,
    is_stopping,
    module_checksum,
    stops_within_epoch,
)
from lightning_fed.federation.checkpoints.unfinished_epoch import METRICS_KEY
from lightning_fed.federation.clients.exported import copied_state_dict, keeping_edits
from lightning_fed.federation.clients.optimizer_state import plain_optimizer
from lightning_fed.federation.exchange.ranks import Ranks
from lightning_fed.federation.fit import Fit
from lightning_fed.federation.plan.numbering import require_unplanned
from lightning_fed.federation.rounds.consensus import warn_of_last_model
from lightning_fed.federation.trainer.data_loading import DataLoading

if TYPE_CHECKING:
    from lightning_fed.federation.checkpoints.resuming import FederationCheckpoint

# A Trainer names the callbacks of a checkpoint that it has not: so one without a federation says what it loses.
LEFT_OUT = (
    "the federated strategy that saved this: without it the clients' models, their optimizers and the server's state "
    "are left out, and training goes on from the consensus model"
)
LARGE_SAVING = 100 * 2**20  # bytes
WAS_CUT = "ended_within_epoch"  # in a checkpoint that cannot go back to its last step
IN_STEP = "saved_within_step"
INEXACT = (
    "within a client's step or batch hook, so a fit that resumes from it repeats parts of that step. To resume "
    "exactly, save with ModelCheckpoint or in a callback's on_train_batch_end."
)


class Saving(Protocol):
    on_missing_state: Literal["raise", "restart"]

    @property
    def fixed_settings(self) -> dict[str, Any]: ...
    @property
    def _connected_module(self) -> LightningModule: ...
    @property
    def checkpoint_io(self) -> CheckpointIO: ...


class Checkpointing:
    """The checkpoints of one strategy.

    Attributes:
        resume: the checkpoint that was loaded, until all of it is restored.
        was_fitted_in_workers: forked or spawned ranks had the clients, and have ended.
    """

    _until_dumped: ExitStack | None = None

    def __init__(self, fit: Fit, data: DataLoading) -> None:
        self.fit, self.federation, self._data = fit, fit.federation, data
        self.resume: FederationCheckpoint | None = None
        self.was_fitted_in_workers = False
        self._last_step: LastStep | None = None  # of a fit that was stopped within an epoch
        self._is_cut = False  # likewise, but without a copy of that step
        self._kept: list[Path] = []  # client directories of deleted checkpoints that have a copy
        self._has_suggested = False  # smaller files, in this fit
        self._dtype: object = None  # of the module at the end of the fit
        self._adapted: dict[str, Any] = {}  # likewise, the states of callbacks to which the fit's patches add entries

    def keep_last_step(self, trainer: Trainer, settings: dict[str, Any], patches: Patches) -> None:
        """Copy the state before a stopped fit validates and ends its epoch (``stopped_fits.py``)."""
        loop, fit = trainer.fit_loop.epoch_loop, self.fit

        def after_batch(on_advance_end: Callable[..., None], *args: Any) -> None:
            self._last_step = None
            if stops_within_epoch(trainer, self.federation, settings):
                self._update_idle_ranks()
                self._last_step = copy_last_step(
                    trainer, self.federation, fit.running, fit.between_steps.engine_at_work
                )
            is_within = self.federation.joint_index > 0 or self.federation.round != self.federation.epoch_start
            may_be_cut = is_within and self._last_step is None
            self._is_cut = may_be_cut and is_stopping(trainer)
            on_advance_end(*args)
            self._is_cut = may_be_cut and is_stopping(trainer)  # now also by this validation

        def after_fit() -> None:
            self._dtype, callbacks = trainer.lightning_module.dtype, vars(trainer)["callbacks"]
            self._adapted = {each.state_key: each.state_dict() for each in callbacks if "state_dict" in vars(each)}
            if self._last_step is not None:
                self._last_step.final_weights = module_checksum(trainer.lightning_module)

        self._last_step, self._is_cut, self._has_suggested, self._adapted = None, False, False, {}
        patches.callback(after_fit)
        patches.wrap(loop, "on_advance_end", after_batch)

    def _update_idle_ranks(self) -> None:
        if self.fit.has_joint_step and self.fit.joint_step.idle_ranks is not None:
            self.fit.joint_step.idle_ranks.catch_up()

    def dump(self, dump: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Lightning makes a checkpoint. Its hooks find the model that it holds, also within a round."""
        with ExitStack() as stack, Patch(self, "_until_dumped", stack):
            return dump(*args, **kwargs)

    def state_dict(self, module: LightningModule) -> dict[str, Any]:
        """The weights of the ordinary file: the whole consensus model, without the algorithm's own parameters."""
        federation, trainer = self.federation, module._trainer
        is_after_fit = trainer is not None and trainer.state.finished and self.fit.has_joint_step
        is_fitting = trainer is not None and trainer.state.fn == TrainerFn.FITTING
        is_cast = is_after_fit and self._is_cast(module)
        if trainer is not None and federation.has_bank and (is_after_fit or is_fitting) and not is_cast:
            if not is_after_fit:  # Lightning reads the optimizers next, also after an exception has undone the patches
                self._update_idle_ranks()
            bank, bound = federation.bank, federation.bank.bound
            warn_of_last_model(federation, "a checkpoint", "save with every_n_epochs (this does not affect resuming)")
            with ExitStack() as stack:
                (stack := self._until_dumped or stack).enter_context(self.fit.between_steps.engine_at_work())
                with keeping_edits(bank, federation.sharding) if is_after_fit else nullcontext():
                    trainer.strategy.refresh_consensus()  # type: ignore[attr-defined]
                if bound is not None:
                    stack.callback(bank.bind_client, bound)
                state = copied_state_dict(bank)
        else:
            state = module.state_dict()
        for name in [name for name in state if name.startswith(f"{AUXILIARY}.")]:
            del state[name]
        return state

    def _is_cast(self, module: LightningModule) -> bool:
        return module.dtype != self._dtype

    def loadable(self, checkpoint: Mapping[str, Any], module: LightningModule) -> Mapping[str, Any]:
        """The checkpoint with weights that the module can load."""
        return checkpoint

    def _find_disk(self, path: Path) -> Disk:
        return find_disk(self.federation, path.parent)

    def save(self, strategy: Saving, checkpoint: dict[str, Any], filepath: str | Path, storage_options: Any) -> None:
        """The ordinary file holds the consensus model; the clients' states are written beside it, sharded by rank."""
        federation, module, io = self.federation, strategy._connected_module, strategy.checkpoint_io
        versioned(checkpoint)
        if federation.is_set_aside and "optimizer_states" in checkpoint:
            rank_zero_warn(
                "save_checkpoint: the module's weights differ from the trained ones, for example after "
                "`test(ckpt_path='best')`. This file has no client state, so a federated fit cannot resume from it."
            )
        elif self.was_fitted_in_workers and not federation.has_bank and "optimizer_states" in checkpoint:
            rank_zero_warn(
                "save_checkpoint: the clients' state ended with the forked or spawned ranks, so this file has only the "
                "consensus model. To resume or export clients, save during the fit with ModelCheckpoint."
            )
        disk = self._find_disk(path := path_of(filepath))
        self.fit.folders.is_writer[path.parent] = disk.is_writer
        if "optimizer_states" not in checkpoint or not federation.has_bank:
            if disk.is_writer:
                protect(path)
                io.save_checkpoint(checkpoint, filepath, storage_options=storage_options)
                remove_replaced(path)
            return
        if disk.is_idle:
            return
        if not self.fit.has_joint_step:
            raise ValueError(
                "save_checkpoint: this Trainer has trained nothing, so there is no federated state to save. Keep the "
                "checkpoint that was loaded, or call save_checkpoint(path, weights_only=True)."
            )
        if module.trainer.state.fn == TrainerFn.FITTING and module.trainer.fit_loop._combined_loader is None:
            module.trainer.fit_loop.setup_data()  # the sanity check and the first hooks precede it
        data = self._data.settings(federation.sampler.work, federation.sampler.rounds_per_epoch)
        settings = {**strategy.fixed_settings, **data, **optimizer_names(module.trainer.optimizers)}
        kind = federation.class_for(CheckpointWriter)
        writer = kind(federation, io, path, disk, running_of(federation, self.fit.running.saved()), storage_options)
        self._add_entries(checkpoint, module)
        last_step = self._last_step
        add_last_step = None if last_step is None or last_step.is_outdated(module) else last_step.add_to
        writer.write(checkpoint, settings, self.fit.folders.depth_of(path), add_last_step)
        self._suggest_smaller_files(writer.num_bytes * disk.count)

    def _suggest_smaller_files(self, num_bytes: int) -> None:
        federation, bank = self.federation, self.federation.bank
        if self._has_suggested or bank.keeps_rows or federation.joint_index or not federation.policy.save_client_models:
            return
        unneeded = len(federation.exchange.holders) * bank.row_bytes * federation.sharding.size
        if num_bytes > unneeded > max(num_bytes / 2, LARGE_SAVING):
            self._has_suggested = True
            rank_zero_info(
                f"This checkpoint has {num_bytes / 2**20:.0f} MiB. save_client_models=False would save "
                f"{unneeded / 2**20:.0f} MiB of client models, which client_models reads but resuming does not need."
            )

    def _add_entries(self, checkpoint: dict[str, Any], module: LightningModule) -> None:
        checkpoint["callbacks"] = {**checkpoint.get("callbacks", {}), LEFT_OUT: {}}
        for key in self._adapted.keys() & checkpoint["callbacks"].keys():
            checkpoint["callbacks"][key] = self._adapted[key] | checkpoint["callbacks"][key]
        checkpoint[METRICS_KEY] = {
            name: value.detach().cpu() for name, value in module.trainer.callback_metrics.items()
        }
        if unfrozen := self.federation.bank.unfrozen:
            checkpoint[UNFROZEN] = [*unfrozen]
        pending = () if self._last_step else self.fit.growing_rows.unfrozen()  # by a hook; rows grow at the next step
        if flags := dict.fromkeys(pending, True) | self.fit.joint_step.local.flags.state(module.trainer.validating):
            checkpoint[FLAGS] = flags
        if self.fit.running.of_start_hooks:
            from lightning_fed.federation.trainer.start_hook_values import current_values

            checkpoint[OF_START_HOOKS] = current_values(self.fit.running, self.federation.bank, bool(self._last_step))
        if self.fit.running.of_end_hooks and self.fit.running.may_publish:
            checkpoint[OF_END_HOOKS] = self.fit.running.of_end_hooks
        if module.trainer.interrupted and not module.trainer.validating:
            from lightning_fed.federation.checkpoints.interrupted_fits import mark_interruption

            mark_interruption(checkpoint, self.federation)
        if self._is_cut:
            checkpoint[WAS_CUT] = True
        if self.fit.is_within_joint_step:
            checkpoint[IN_STEP] = True
            rank_zero_warn(f"A checkpoint is saved {INEXACT}")

    @property
    def readers(self) -> Ranks:
        """The ranks that open a checkpoint together."""
        return self.federation.ranks.lockstep

    def choose(self, trainer: Trainer, wanted: Path | None, may_join: bool = False) -> Path | None:
        """The checkpoint that all of several ranks can load, in the place of ``ckpt_path``; a collective call."""
        folders = [path_of(each.dirpath) for each in saving_callbacks(trainer) if each.dirpath]
        return agree_with_requeues(self.federation.ranks, trainer.strategy.checkpoint_io, wanted, folders, may_join)

    def start_resuming(self, trainer: Trainer, path: Any, read: Callable[[Any], None]) -> None:
        read(path)

    def end_resuming(self, trainer: Trainer) -> None:
        self._data.resumed = None

    def open(
        self, strategy: Saving, checkpoint: dict[str, Any], path: Path, clients: Path | None, weights_only: bool
    ) -> None:
        """Prepare :attr:`resume` if the file that was read is a federated checkpoint; ``clients`` is its directory."""
        from lightning_fed.federation.checkpoints.resuming import (
            FederationCheckpoint,
            goes_on_after,
            warn_of_own_entries,
        )

        federation, trainer, io = self.federation, strategy._connected_module.trainer, strategy.checkpoint_io
        upgrade_checkpoint(checkpoint, path)
        checkpoint.get("callbacks", {}).pop(LEFT_OUT, None)
        fitting = trainer.state.fn == TrainerFn.FITTING
        resume = self.resume = FederationCheckpoint.read(checkpoint, path, clients, io, required=fitting)
        if resume is None:
            return
        if fitting:
            resume.handle_missing_directory(self.readers, strategy.on_missing_state == "restart")
            if checkpoint.get(IN_STEP):
                rank_zero_warn(f"{str(path)!r} was saved {INEXACT}")
            if goes_on_after(checkpoint, trainer):
                resume.return_to_last_step(checkpoint)
                warn_of_own_entries(trainer.lightning_module)
            elif checkpoint.get(WAS_CUT) and not 0 <= trainer.max_steps <= checkpoint["global_step"]:
                rank_zero_warn(
                    f"{str(path)!r} is from a fit that stopped within an epoch. Training goes on with the next epoch, "
                    "and differs from an uninterrupted fit. To resume exactly, end fits by max_epochs, or use a "
                    "checkpoint of ModelCheckpoint(every_n_train_steps=...)."
                )
        if fitting or federation.policy.evaluate != "consensus":
            resume.open_files(checkpoint, trainer.strategy, weights_only)
        if fitting:
            from lightning_fed.federation.checkpoints.optimizer_states import guard

            if trainer.train_dataloader is not None and resume.header.get("numbers_by_size", True):
                require_unplanned(self._data.dataset)
            guard(checkpoint)

    def load_optimizers(self, optimizers: Sequence[Optimizer], checkpoint: dict[str, Any]) -> None:
        """Restore their hyperparameters, and the rest of what the clients need to go on training."""
        from lightning_fed.federation.checkpoints.optimizer_states import unguard, warn_of_kept_states
        from lightning_fed.federation.checkpoints.restoring import freeze_omitted

        trainer = self.fit.joint_step.module.trainer
        keeps_states = unguard(checkpoint, len(optimizers))
        if keeps_states and self.resume is not None:
            require_equal(self.resume.header["settings"], optimizer_names(optimizers), str(self.resume.path))
        states = checkpoint["optimizer_states"]
        if self.resume is not None and freeze_omitted(self.resume, self.federation.bank, zip(optimizers, states)):
            trainer.strategy.setup_optimizers(trainer)
            self.fit.take_new_optimizers()
            optimizers = trainer.optimizers
        for optimizer, saved in zip(optimizers, states):
            plain = plain_optimizer(optimizer)
            plain.load_state_dict(saved)
            for group, settings in zip(optimizer.param_groups, plain.param_groups):
                group.update(settings)
        self.fit.take_new_optimizers()  # which on_fit_start may have wrapped
        self.federation.bank.training.share_groups()
        if self.resume is not None:
            from lightning_fed.federation.trainer.resumed_fit import restore_fit

            restore_fit(self.fit, self.resume, checkpoint, keeps_states)
            self._warn_of_missing_clients(self.resume)
            self.resume = None
        else:
            warn_of_kept_states(self.federation.bank.training)

    def _warn_of_missing_clients(self, resume: FederationCheckpoint) -> None:
        resume.warn_of_missing_clients(self.federation)

    def remove(self, filepath: str | Path, io: CheckpointIO) -> None:
        """Delete a checkpoint, on the rank that has written it."""
        if self._deletes(path := path_of(filepath)):
            self._kept = remove_checkpoint(path, io, kept=self._kept)

    def _deletes(self, path: Path) -> bool:
        known = [writes for folder, writes in self.fit.folders.is_writer.items() if path.is_relative_to(folder)]
        return known[0] if known else self.federation.ranks.is_global_zero


def optimizer_names(optimizers: Sequence[Optimizer]) -> dict[str, str]:
    return {"optimizer": ", ".join(type(optimizer).__name__ for optimizer in optimizers)}
