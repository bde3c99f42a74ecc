"""The hooks that Lightning calls on a federated strategy after its setup."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, override

import torch
from torch import Tensor
from torch.optim import Optimizer

from lightning_fed._lightning import LightningModule, TrainerFn
from lightning_fed._lightning.patches import Patches
from lightning_fed.federation.checkpoints.durable_files import path_of
from lightning_fed.federation.checkpoints.plain_values import leaving_out, loads_weights_only
from lightning_fed.federation.checkpoints.unfinished_epoch import finish_epoch
from lightning_fed.federation.checks.optimization_warnings import warn_of_discarded_state
from lightning_fed.federation.checks.running_sums import warn_of_summed_buffers
from lightning_fed.federation.clients.optimizer_state import plain_optimizer
from lightning_fed.federation.launch.environment import expect_return
from lightning_fed.federation.plan.joint_batch import JointBatch
from lightning_fed.federation.trainer.callback_roles import assign_roles
from lightning_fed.federation.trainer.checkpointing import Checkpointing
from lightning_fed.federation.trainer.facts import FederationFacts


class StrategyHooks(FederationFacts):
    """Passes Lightning's calls for steps, checkpoints and teardown to the engine."""

    _checkpointing: Checkpointing
    _until_teardown: Patches
    _is_optimizer_state_auto: bool
    _settings: dict[str, Any]
    _overridden_defaults: dict[str, Any]
    _given_own_parameters: Sequence[str]
    on_missing_state: Literal["raise", "restart"]

    if TYPE_CHECKING:  # of `FederatedStrategy`, where algorithms override them

        @property
        def fixed_settings(self) -> dict[str, Any]: ...
        def _agree_on_model(self, module: LightningModule, fitting: bool) -> None: ...
        def _begin(self, module: LightningModule) -> None: ...

    # ------------------------------------------------------------------------------------------------------ training

    @override
    def process_dataloader(self, dataloader: object) -> object:
        return self._data_loading.process(dataloader, self._connected_module.trainer)

    @override
    def on_train_start(self) -> None:
        module = self._connected_module
        assign_roles(self.fit, module)
        self.fit.evaluation_data.announce_test_clients()
        self._checkpointing.end_resuming(module.trainer)
        self.federation.bank.own.after_start_hooks()
        if module.trainer.ckpt_path is not None:
            self.federation.consensus.show_restored_values()
        finish_epoch(self.fit.running)
        warn_of_summed_buffers(self.federation, module)
        if self._is_optimizer_state_auto:
            warn_of_discarded_state(self.federation, module.trainer)

    @override
    def batch_to_device(self, batch: Any, device: torch.device | None = None, dataloader_idx: int = 0) -> Any:
        if isinstance(batch, JointBatch) and self.fit.has_joint_step:
            return self.fit.receive(batch, device or self.root_device)
        return super().batch_to_device(batch, device, dataloader_idx)

    @property
    @override
    def handles_gradient_accumulation(self) -> bool:
        """Clients accumulate one by one, so every joint step has to come by :meth:`optimizer_step`.

        It does if this is True, and at the end of an epoch if it is False, where Lightning then counts a step.
        """
        module = self.lightning_module
        return module is None or not module.trainer.fit_loop.epoch_loop.batch_progress.is_last_batch

    @override
    def optimizer_step(self, optimizer: Optimizer, closure: Callable[[], Any], model: Any = None, **kwargs: Any) -> Any:
        """A joint step: the closure and the optimizer's step for each client that has work."""
        plain_step = super().optimizer_step

        def step(optimizer: Optimizer, closure: Callable[[], Any], *arguments: Any, **kwargs: Any) -> Any:
            with (entries := self.bank.training.entries).watch(optimizer), self.fit.joint_step.local.by_lightning():
                return plain_step(optimizer, partial(entries.as_user, closure), *arguments, **kwargs)

        if not self._connected_module.automatic_optimization or self.fit.joint_step.hooks.is_stepping:
            return step(optimizer, closure, model, **kwargs)
        if self.fit.joint_step.runs_clients:
            self.fit.joint_step.check_nested_step()
            return step(optimizer, closure, model, **kwargs)

        def lightning(closure: Callable[[], Any]) -> None:
            step(optimizer, closure, model, **kwargs)

        return self.fit.joint_step.run_automatic(optimizer, closure, super().training_step, lightning)

    @override
    def training_step(self, *args: Any, **kwargs: Any) -> Any:
        step = super().training_step
        if self._connected_module.automatic_optimization:
            return self.fit.joint_step.local.training_step(step, *args[1:], **kwargs)
        return self.fit.joint_step.run_manual(step, *args[1:], **kwargs)

    @override
    def backward(self, closure_loss: Tensor, optimizer: Optimizer | None, *args: Any, **kwargs: Any) -> Tensor:
        backward = super().backward
        local = self.fit.joint_step.local
        kwargs |= local.prepare_backward(closure_loss)
        return local.backward(lambda: backward(closure_loss, optimizer, *args, **kwargs))

    @override
    def on_train_end(self) -> None:
        self.refresh_consensus()  # a fault-tolerant fit may end in the middle of a round
        for extension in self.federation.extensions:
            extension.finish(self._connected_module.trainer)

    # ---------------------------------------------------------------------------------------------------- evaluation

    @override
    def on_validation_start(self) -> None:
        if self._connected_module.trainer.state.fn == TrainerFn.FITTING:
            self.refresh_consensus()

    @override
    def validation_step(self, *args: Any, **kwargs: Any) -> Any:
        return self.fit.evaluation.step(self._gathering(super().validation_step), *args, **kwargs)

    @override
    def test_step(self, *args: Any, **kwargs: Any) -> Any:
        return self.fit.evaluation.step(self._gathering(super().test_step), *args, **kwargs)

    @override
    def predict_step(self, *args: Any, **kwargs: Any) -> Any:
        return self.fit.evaluation.predict(self._gathering(super().predict_step), *args, **kwargs)

    def _gathering(self, step: Callable[..., Any]) -> Callable[..., Any]:
        """The step, with the weights of a sharded client gathered as it needs them."""
        return lambda *args, **kwargs: self.federation.sharding.run(partial(step, *args, **kwargs))

    @override
    def lightning_module_state_dict(self) -> dict[str, Any]:
        return self._checkpointing.state_dict(self._connected_module)

    @override
    def optimizer_state(self, optimizer: Optimizer) -> dict[str, Any]:
        """Hyperparameters only: the clients' states are saved with their rows."""
        if not self.federation.has_bank:
            return plain_optimizer(optimizer).state_dict()
        entries = self.federation.bank.training.entries
        of_client, saved = entries.take(), plain_optimizer(optimizer).state_dict()
        entries.put(of_client)
        return saved

    @override
    def save_checkpoint(self, checkpoint: dict[str, Any], filepath: str | Path, storage_options: Any = None) -> None:
        with leaving_out(self._connected_module._trainer):
            self._checkpointing.save(self, checkpoint, filepath, storage_options)
        self.federation.align_parameters()

    @override
    def load_checkpoint(self, checkpoint_path: str | Path, weights_only: bool | None = None) -> dict[str, Any]:
        from lightning_fed.federation.checkpoints.choosing import choose_checkpoint

        path, directory = choose_checkpoint(self._checkpointing.readers, self.checkpoint_io, path_of(checkpoint_path))
        weights_only = loads_weights_only(weights_only)
        checkpoint = super().load_checkpoint(str(path), weights_only=weights_only)
        self._checkpointing.open(self, checkpoint, path, directory, weights_only)
        return checkpoint

    @override
    def load_model_state_dict(self, checkpoint: Mapping[str, Any], strict: bool = True) -> None:
        super().load_model_state_dict(self._checkpointing.loadable(checkpoint, self._connected_module), strict)

    @override
    def load_optimizer_state_dict(self, checkpoint: dict[str, Any]) -> None:  # type: ignore[override]
        self._checkpointing.load_optimizers(self.optimizers, checkpoint)

    @override
    def remove_checkpoint(self, filepath: str | Path) -> None:
        self._checkpointing.remove(filepath, self.checkpoint_io)

    # ------------------------------------------------------------------------------------------- the end of a call

    @override
    def on_exception(self, exception: BaseException) -> None:
        from lightning_fed.federation.checks.error_hints import add_hints

        self.fit.patches.close()  # those for the callbacks' `on_exception`, which Lightning has called by now
        add_hints(exception, self.federation, self.lightning_module)
        if isinstance(exception, (SystemExit, KeyboardInterrupt)):  # Lightning's SIGTERMException is the former
            expect_return()
        for extension in self.federation.extensions:
            extension.on_exception(exception)

    @override
    def teardown(self) -> None:
        """Leave an ordinary module with the consensus weights; the rows stay, for a later fit or evaluation."""
        if self.federation.has_bank:
            self.bank.own.stop_tracking()
            if self.federation.consensus.is_stale and self.world_size == 1:
                self.refresh_consensus()
            self.bank.export()
            self.bank.to(torch.device("cpu"))
        if self.federation.sources is not None:
            self.federation.sources.close(*self.next_position())
        self.fit.epoch_limit.give_back()
        self.fit.folders.release()
        for extension in self.federation.extensions:
            extension.teardown()
        super().teardown()
        self._until_teardown.close()
