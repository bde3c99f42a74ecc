"""What runs the present fit, beside the federation itself."""

from __future__ import annotations

from collections.abc import Callable
from types import GeneratorType
from typing import Any

import torch

from lightning_fed._lightning import LightningModule, Trainer, move_data_to_device
from lightning_fed._lightning.patches import Patches
from lightning_fed.federation.callbacks.between_steps import BetweenSteps
from lightning_fed.federation.callbacks.probes import probe_tensors
from lightning_fed.federation.checkpoints.folders import OwnFolders
from lightning_fed.federation.checkpoints.running_values import RunningValues
from lightning_fed.federation.checks.runtime_checks import check_accumulation, check_no_new_parameters
from lightning_fed.federation.checks.settings import check_training
from lightning_fed.federation.data.client_evaluation import ClientEvaluationData
from lightning_fed.federation.data.epoch_limit import EpochLimit
from lightning_fed.federation.data.full_batch import client_copy
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.module.auxiliary import join_auxiliary
from lightning_fed.federation.module.growing_rows import GrowingRows
from lightning_fed.federation.plan.joint_batch import JointBatch
from lightning_fed.federation.plan.randomness import Stream, derive_seed, seed_generators
from lightning_fed.federation.required import Required
from lightning_fed.federation.rounds.ends import start_phase, start_round
from lightning_fed.federation.rounds.evaluation import Evaluation
from lightning_fed.federation.rounds.nonfinite import replace_infinite_weights
from lightning_fed.federation.rounds.written import take_over_written
from lightning_fed.federation.steps.client_rates import scale_rates
from lightning_fed.federation.steps.hooks_in_use import federated_state_keys
from lightning_fed.federation.steps.joint_step import JointStep


class Fit:
    """The engine's parts that exist between the set-up of a Trainer and its end.

    Args:
        federation: that they serve.
        begin_algorithm: sets up the algorithm from the bank's consensus model.

    Attributes:
        folders: into which this run saves.
        patches: those that last until the current Trainer call ends.
        clients_of: the module and the Trainer for which the clients were created.
        client_metrics: the latest results of evaluation, by logged name and client id.
        unfrozen: the parameters that the run of a loaded checkpoint had added to its rows.
    """

    joint_step = Required[JointStep]("Local steps are taken during a fit.")
    running = Required[RunningValues]("Training is logged during a fit.")
    between_steps = Required[BetweenSteps]("Local steps are taken during a fit.")
    growing_rows = Required[GrowingRows]("Local steps are taken during a fit.")
    evaluation_data = Required[ClientEvaluationData]("Evaluation data is read after the Trainer's setup.")
    evaluation = Required[Evaluation]("Models are evaluated after the Trainer's setup.")

    def __init__(self, federation: Federation, begin_algorithm: Callable[[], None]) -> None:
        self.federation, self.begin_algorithm = federation, begin_algorithm
        self.epoch_limit = EpochLimit()
        self.folders = OwnFolders()
        self.patches = Patches()
        self.clients_of: tuple[LightningModule, Trainer] | None = None
        self.client_metrics: dict[str, dict[str, Any]] = {}
        self.unfrozen: list[str] = []

    def has_clients_of(self, module: LightningModule) -> bool:
        """Whether there are clients of this module and its Trainer, which a further call continues."""
        return self.federation.has_bank and self.clients_of == (module, module.trainer)

    def start_training(self, module: LightningModule) -> None:
        """Give each client its optimizer state, and create what runs the local steps."""
        federation, trainer = self.federation, module.trainer
        check_training(federation, module)
        replace_infinite_weights(federation)
        federation.bank.frozen_after_fit = None
        keep_gradients = not module.automatic_optimization or trainer.accumulate_grad_batches > 1
        scaler = getattr(trainer.precision_plugin, "scaler", None)
        are_reset = federation.policy.optimizer_state == "reset"
        federation.bank.training.use(trainer.optimizers, scaler, keep_gradients, are_reset=are_reset)
        scale_rates(federation, trainer.optimizers, self.patches)
        self.joint_step = federation.class_for(JointStep)(federation, module)
        self.running = RunningValues(module, self.joint_step.local.logs)
        self.between_steps = BetweenSteps(federation, module)
        self.joint_step.install(self.begin_joint_step, self.patches)
        of_probes = probe_tensors(federation, module)
        self.growing_rows = GrowingRows(
            federation, module, of_probes, self.begin_algorithm, self.joint_step.rows_changed
        )
        local, is_private = self.joint_step.local, federation.is_private
        local.follow_changes = self._follow_changes
        federation.bank.may_restructure = not is_private  # no noise would protect that change
        self.running.may_publish = not is_private
        self.patches.set(federation, "agree_on_rows", self.growing_rows.agree)
        self.patches.hide_from_copies(trainer.precision_plugin)
        self.patches.wrap(trainer.precision_plugin, "_after_closure", local.after_closure)
        if trainer.gradient_clip_algorithm == "value":
            from lightning_fed.federation.steps.frozen_steps import clip_if_any

            self.patches.wrap(trainer.precision_plugin, "clip_grad_by_value", clip_if_any)

    def _follow_changes(self) -> None:
        """User code has run, and a step is about to use what it has changed."""
        check_accumulation(self.federation, self.joint_step.module.trainer)
        self.growing_rows.follow(self.joint_step.local)
        self.joint_step.phases.freeze()

    def receive(self, batch: JointBatch, device: torch.device) -> Any:
        """Load and move the minibatches of the next joint step; returns what Lightning sees of them."""
        federation, hooks = self.federation, self.joint_step.hooks
        self._load(batch)
        if batch.index == 0 and federation.num_clients > 1:
            hooks.warn_of_late_hooks()
        if federation.data.shares_full_batch:
            batch.replace(client_copy, one_by_one=False)
        if device.type != "cpu" and not hooks.transfer.are_in_use:  # else each client's turn moves its minibatch
            batch.replace(lambda data: move_data_to_device(data, device), one_by_one=False)
        federation.position.joint_batch, shown = batch, self._show(batch)
        if hooks.callbacks.is_seen or federation.sources is not None:  # hooks draw alike on any ranks, and if resumed
            seed_generators(derive_seed(Stream.DATA, federation.seed, batch.round, batch.index), device)
        return shown

    def _load(self, batch: JointBatch) -> None:
        if (sources := self.federation.sources) is not None:
            sources.load(batch, self.federation.sampler, reads_ahead=self.federation.phases[batch.phase].after_mix)
            batch.replace(self.joint_step.module.trainer.precision_plugin.convert_input, one_by_one=True)

    def _show(self, batch: JointBatch) -> Any:
        return self.joint_step.hooks.callbacks.show(batch)

    def _transfer(self, batch: JointBatch) -> None:
        if (transfer := self.joint_step.hooks.transfer).are_in_use:
            transfer.run(batch)

    def begin_joint_step(self, batch_idx: int) -> JointBatch:
        """After all that callbacks do before a batch, which may still have written weights."""
        federation, batch = self.federation, self.federation.position.joint_batch
        hooks = self.joint_step.hooks
        self.between_steps.check()
        hooks.callbacks.check_unchanged(batch)
        if federation.consensus.is_shown and federation.num_clients > 1:
            self._record_generators(f"{batch.round}.{batch.index}")
        take_over_written(federation, self.begin_algorithm)
        self.take_new_optimizers()
        self.joint_step.follow_callbacks()
        self._follow_changes()
        if batch_idx == 0:
            check_no_new_parameters(federation, self.joint_step.module, self.growing_rows.frozen)
        federation.bank.clear_probe_gradients()
        federation.bank.own.before_step(continues_epoch=batch_idx > 0)
        self.joint_step.local.begin(batch, batch_idx)
        self.running.next_batch()
        if batch.index == 0:
            start_round(federation)
        if batch.begins_phase and len(federation.algorithm.phases) > 1:
            start_phase(federation, batch.phase)
        self._transfer(batch)
        if hooks.transfer.are_in_use:
            hooks.callbacks.after_transfer(batch)
        return batch

    def _record_generators(self, start: str) -> None:
        for attributes in map(vars, self.joint_step.module.modules()):
            for name, value in [*attributes.items()]:
                if type(value) is GeneratorType and value.__name__ == "<genexpr>":  # a function may read a client
                    from lightning_fed.federation.clients.number_generators import RecordedGenerator

                    attributes[name] = RecordedGenerator(attributes, name, start)

    def take_new_optimizers(self) -> None:
        """Each client has its own, also if user code trains with others later on (``trainer.optimizers = [...]``)."""
        bank, module = self.federation.bank, self.joint_step.module
        listed = module.trainer.optimizers
        # After `trainer.optimizers[i] = ...`, `self.optimizers()` still returns the earlier one.
        wrapped = [each.optimizer for each in module.trainer.strategy._lightning_optimizers]
        if bank.training.given != (optimizers := [*listed, *(each for each in wrapped if each not in listed)]):
            join_auxiliary(module, listed)
            check_training(self.federation, module)
            bank.put_away()
            names: dict[Any, str] = {each: name for name, each in module.named_parameters()}
            bank.training.replace(optimizers, names, federated_state_keys(module))
            scale_rates(self.federation, optimizers, self.patches)

    def worker_results(self) -> dict[str, Any]:
        return {"client_metrics": self.client_metrics}

    def take_worker_results(self, trainer: Trainer, results: dict[str, Any]) -> None:
        self.client_metrics = results["client_metrics"]

    @property
    def has_joint_step(self) -> bool:
        return "joint_step" in vars(self)

    def is_in_turn(self) -> bool:
        return self.has_joint_step and self.joint_step.local.part is not None

    @property
    def is_within_joint_step(self) -> bool:
        """Whether some clients may have made a step that others have not."""
        return self.has_joint_step and self.joint_step.is_going_on
