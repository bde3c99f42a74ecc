"""What Lightning calls to save, load and remove checkpoints."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from torch.optim import Optimizer
from typing_extensions import override

from lightning_fed._lightning import LightningModule, Trainer, TrainerFn, rank_zero_warn
from lightning_fed._lightning.patches import Patches
from lightning_fed.compat.storage import upgrade_checkpoint, versioned
from lightning_fed.federation.callbacks.probes import probe_tensors
from lightning_fed.federation.checkpoints.choosing import choose_checkpoint
from lightning_fed.federation.checkpoints.client_models import ClientModels
from lightning_fed.federation.checkpoints.disks import find_disk
from lightning_fed.federation.checkpoints.durable_files import UrlPath, path_of
from lightning_fed.federation.checkpoints.optimizer_states import guard, unguard
from lightning_fed.federation.checkpoints.protection import protect
from lightning_fed.federation.checkpoints.resaved_files import weights_checksum
from lightning_fed.federation.checkpoints.resuming import FederationCheckpoint
from lightning_fed.federation.checkpoints.saving import remove_checkpoint, remove_replaced, write_checkpoint
from lightning_fed.federation.checkpoints.settings import data_settings, require_equal
from lightning_fed.federation.checkpoints.stopped_fits import (
    LastStep,
    copy_last_step,
    goes_on_after,
    stops_within_epoch,
)
from lightning_fed.federation.checkpoints.unfinished_epoch import METRICS_KEY
from lightning_fed.federation.checks.settings import rows_include_frozen
from lightning_fed.federation.clients.optimizer_state import plain_optimizer
from lightning_fed.federation.clients.rows import trainable_parameters
from lightning_fed.federation.launch.worker_results import with_worker_results
from lightning_fed.federation.module.initial_model import common_tensors
from lightning_fed.federation.plan.local_work import LocalWork
from lightning_fed.federation.plan.numbering import require_unplanned
from lightning_fed.federation.trainer.checkpoint_lookup import with_lookup
from lightning_fed.federation.trainer.facts import FederationFacts

# A Trainer names the callbacks of a checkpoint that it has not: so one without a federation says what it loses.
LEFT_OUT = (
    "the federated strategy that saved this: without it the clients' models, their optimizers and the server's state "
    "are left out, and training goes on from the consensus model"
)


class CheckpointHooks(FederationFacts):
    """The checkpoint hooks of a strategy."""

    _resume: FederationCheckpoint | None = None  # until all of it is restored
    _resumed: FederationCheckpoint | None = None  # until the training data are known
    _bank_of: tuple[LightningModule, Trainer] | None = None  # for which the clients were made
    _was_fitted_in_workers = False  # forked or spawned ranks had the clients, and have ended
    _last_step: LastStep | None = None  # of a fit that was stopped within an epoch
    on_missing_state: str
    _order: str  # of training samples, as the user's loader says
    _settings: dict[str, Any]  # that a run must share with the checkpoint from which it resumes

    @property
    def fixed_settings(self) -> dict[str, Any]:
        """Settings, as plain values, that a run must share with the checkpoint from which it resumes.

        All that the constructors were given, but for :attr:`free_settings`.
        """
        module = self.lightning_module
        assert module is not None
        if self.federation.has_bank and self._bank_of == (module, module.trainer):  # steps may freeze layers
            parameters = sum(layer.size for layer in self.bank.whole_layers)
        else:
            probes = probe_tensors(self.federation, module)
            in_rows = trainable_parameters(module, rows_include_frozen(module)).values()
            parameters = sum(parameter.numel() for parameter in in_rows if id(parameter) not in probes)
        identity = {"algorithm": type(self).__name__, "num_clients": self.num_clients, "parameters": parameters}
        return {**identity, **self._settings}

    @override
    def _configure_launcher(self) -> None:
        super()._configure_launcher()
        self._launcher = with_worker_results(with_lookup(self._launcher))

    def _keeping_last_step(self, trainer: Trainer) -> Patches:
        """Inside, the state is copied before a stopped fit validates and ends its epoch (``stopped_fits.py``)."""
        loop, fit = trainer.fit_loop.epoch_loop, self.fit
        on_advance_end = loop.on_advance_end

        def after_batch(*args: Any) -> None:
            self._last_step = None
            if stops_within_epoch(trainer, self.federation, self._settings):
                self._last_step = copy_last_step(
                    trainer, self.federation, fit.running, fit.between_steps.engine_at_work
                )
            on_advance_end(*args)

        def after_fit() -> None:
            if self._last_step is not None:
                self._last_step.final_weights = weights_checksum(trainer.lightning_module.state_dict())

        self._last_step = None
        patches = Patches()
        patches.callback(after_fit)
        patches.set(loop, "on_advance_end", after_batch)
        return patches

    @override
    def optimizer_state(self, optimizer: Optimizer) -> dict[str, Any]:
        """Hyperparameters only: the clients' states are saved with their rows."""
        return plain_optimizer(optimizer).state_dict()

    @override
    def save_checkpoint(self, checkpoint: dict[str, Any], filepath: str | Path, storage_options: Any = None) -> None:
        """The ordinary file holds the consensus model; the clients' states are written beside it, sharded by rank."""
        versioned(checkpoint)
        if self.federation.is_set_aside and "optimizer_states" in checkpoint:
            rank_zero_warn(
                "save_checkpoint: the module's weights differ from the trained ones, for example after "
                "`test(ckpt_path='best')`. This file has no client state, so a federated fit cannot resume from it."
            )
        elif self._was_fitted_in_workers and not self.federation.has_bank and "optimizer_states" in checkpoint:
            rank_zero_warn(
                "save_checkpoint: the clients' state ended with the forked or spawned ranks, so this file has only the "
                "consensus model. To resume or export clients, save during the fit with ModelCheckpoint."
            )
        disk = find_disk(self.federation, (path := path_of(filepath)).parent)
        if self.federation.sharding is not None and (disk.count > 1 or isinstance(path, UrlPath)):
            raise ValueError(
                f"With shard_client=True all ranks write into one folder, but {str(path.parent)!r} is a URL, or is not "
                "shared by all nodes. Set the `dirpath` of ModelCheckpoint to a folder on a shared file system."
            )
        self.fit.folders.is_writer[path.parent] = disk.is_writer
        if "optimizer_states" not in checkpoint or not self.federation.has_bank:
            if disk.is_writer:
                protect(path)
                self.checkpoint_io.save_checkpoint(checkpoint, filepath, storage_options=storage_options)
                remove_replaced(path)
            return
        if disk.is_idle:
            return
        if not self.fit.has_joint_step:
            raise ValueError(
                "save_checkpoint: this Trainer has trained nothing, so there is no federated state to save. Keep the "
                "checkpoint that was loaded, or call save_checkpoint(path, weights_only=True)."
            )
        data = self._data_settings(self.sampler.work, self.sampler.rounds_per_epoch)
        settings = {**self.fixed_settings, **data, **self._optimizer_names()}
        running, io = self.fit.running.saved(), self.checkpoint_io
        assert self.lightning_module is not None
        published = self.lightning_module.trainer.callback_metrics
        checkpoint["callbacks"] = {**checkpoint.get("callbacks", {}), LEFT_OUT: {}}
        checkpoint[METRICS_KEY] = {name: value.detach().cpu() for name, value in published.items()}
        if self.peers is not None:
            self.fit.folders.take_over()
        depth = self.fit.folders.depth_of(path)
        last_step = self._last_step
        add_last_step = None if last_step is None or last_step.is_outdated(self.lightning_module) else last_step.add_to
        write_checkpoint(
            self.federation, settings, running, io, checkpoint, path, disk, depth, storage_options, add_last_step
        )

    def _optimizer_names(self) -> dict[str, str]:
        return {"optimizer": ", ".join(type(optimizer).__name__ for optimizer in self.optimizers)}

    @override
    def load_checkpoint(self, checkpoint_path: str | Path, weights_only: bool | None = None) -> dict[str, Any]:
        path, clients = choose_checkpoint(self.federation.ranks.lockstep, self.checkpoint_io, path_of(checkpoint_path))
        weights_only = weights_only is not False
        checkpoint = super().load_checkpoint(str(path), weights_only=weights_only)
        upgrade_checkpoint(checkpoint, path)
        checkpoint.get("callbacks", {}).pop(LEFT_OUT, None)
        assert self.lightning_module is not None
        fitting = self.lightning_module.trainer.state.fn == TrainerFn.FITTING
        self._resume = FederationCheckpoint.read(checkpoint, path, clients, self.checkpoint_io, required=fitting)
        if self._resume is not None and fitting:
            self._resume.handle_missing_directory(self.federation.ranks.lockstep, self.on_missing_state == "restart")
            if goes_on_after(checkpoint, self.lightning_module.trainer):
                self._resume.return_to_last_step(checkpoint)
        if self._resume is not None and (fitting or self.evaluate != "consensus"):
            self._resume.open_files(checkpoint, self, weights_only)
        if self._resume is not None and self._resume.is_of_another_site(self.federation):
            self._take_personal_values(checkpoint, self._resume)
        is_planned = fitting and self.lightning_module.trainer.train_dataloader is not None
        if is_planned and self._resume is not None and self._resume.header.get("numbers_by_size", True):
            require_unplanned(self._training_data)
        if fitting:
            guard(checkpoint)
        return checkpoint

    def _take_personal_values(self, checkpoint: dict[str, Any], resume: FederationCheckpoint) -> None:
        """Replace the personalized parameters and local buffers of the site that wrote a file with this site's."""
        assert self.lightning_module is not None
        policy, client = self.federation.policy, self.exchange.clients.start
        if resume.restarts_clients or not (policy.own_parameters or policy.float_buffers == "local"):
            return
        common = common_tensors(self.lightning_module, self.federation)
        models = ClientModels(resume.path, personal=False, weights_only=resume.weights_only)
        personal = {name: value for name, value in models.get(client, {}).items() if name not in common}
        checkpoint["state_dict"].update(personal)
        resume.weights = resume.weights and resume.weights | personal

    @override
    def load_optimizer_state_dict(self, checkpoint: dict[str, Any]) -> None:  # type: ignore[override]
        keeps_states = unguard(checkpoint, len(self.optimizers))
        if keeps_states and self._resume is not None:
            require_equal(self._resume.header["settings"], self._optimizer_names(), str(self._resume.path))
        for optimizer, saved in zip(self.optimizers, checkpoint["optimizer_states"]):
            plain = plain_optimizer(optimizer)
            plain.load_state_dict(saved)
            for group, settings in zip(optimizer.param_groups, plain.param_groups):
                group.update(settings)
        if self._resume is not None:
            self._resume.restore_training(self.bank, keeps_states)
            self.fit.running.published = checkpoint[METRICS_KEY]
            for logged in self._resume.logged:
                self.fit.running.resume(logged)
            self._resume = None

    @override
    def remove_checkpoint(self, filepath: str | Path) -> None:
        ranks, path = self.federation.ranks, path_of(filepath)
        known = [writes for folder, writes in self.fit.folders.is_writer.items() if path.is_relative_to(folder)]
        if known[0] if known and (ranks.are_sites or not ranks.is_elastic) else ranks.is_global_zero:
            remove_checkpoint(path, self.checkpoint_io)

    def _data_settings(self, work: LocalWork, rounds: int) -> dict[str, Any]:
        if (sources := self.federation.sources) is None:
            return data_settings(work, rounds, self.shards, self._order)
        settings = data_settings(work, rounds, [], self._order)
        if not self.federation.ranks.are_sites:
            return settings | {"minibatches per client": sources.batches, "ranks per loader": work.ranks_per_client}
        del settings["batch_size"]  # each site has its own
        known = self.exchange.clients if self.is_elastic else range(self.num_clients)  # others may be absent
        return settings | {f"minibatches of client {client}": sources.batches[client] for client in known}
