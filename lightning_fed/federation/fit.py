"""What runs the present fit, beside the federation itself."""

from __future__ import annotations

from collections.abc import Callable

from lightning_fed._lightning.patches import Patches
from lightning_fed.federation.callbacks.between_steps import BetweenSteps
from lightning_fed.federation.checkpoints.folders import OwnFolders
from lightning_fed.federation.checkpoints.running_values import RunningValues
from lightning_fed.federation.checks.settings import check_training
from lightning_fed.federation.data.epoch_limit import EpochLimit
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.plan.joint_batch import JointBatch
from lightning_fed.federation.rounds.ends import start_phase, start_round
from lightning_fed.federation.rounds.evaluation import Evaluation
from lightning_fed.federation.rounds.written import take_over_written
from lightning_fed.federation.steps.joint_step import JointStep


class Fit:
    """The engine's parts that exist between the set-up of a Trainer and its end.

    Args:
        federation: that they serve.
        begin_algorithm: sets up the algorithm from the bank's consensus model.

    Attributes:
        epoch_limit: see there.
        folders: into which this run saves.
        patches: those that last until the current Trainer call ends.
    """

    def __init__(self, federation: Federation, begin_algorithm: Callable[[], None]) -> None:
        self.federation, self.begin_algorithm = federation, begin_algorithm
        self.epoch_limit = EpochLimit()
        self.folders = OwnFolders()
        self.patches = Patches()
        self._joint_step: JointStep | None = None
        self._running: RunningValues | None = None
        self._evaluation: Evaluation | None = None
        self._between_steps: BetweenSteps | None = None

    @property
    def joint_step(self) -> JointStep:
        """What runs the clients' minibatches. Exists during a fit."""
        assert self._joint_step is not None, "local steps are taken during a fit"
        return self._joint_step

    @joint_step.setter
    def joint_step(self, joint_step: JointStep) -> None:
        self._joint_step = joint_step
        self._running = RunningValues(joint_step.module, joint_step.local.logs)
        self._between_steps = BetweenSteps(self.federation, joint_step.module)
        joint_step.hooks.install(self.begin_joint_step, self.patches)

    @property
    def between_steps(self) -> BetweenSteps:
        """What callbacks see between joint steps. Exists during a fit."""
        assert self._between_steps is not None
        return self._between_steps

    def begin_joint_step(self, batch_idx: int) -> JointBatch:
        """After all that callbacks do before a batch, which may still have written weights."""
        federation, batch = self.federation, self.federation.joint_batch
        hooks, privacy = self.joint_step.hooks, federation.local_privacy
        self.between_steps.check()
        hooks.callbacks.check_unchanged(batch)
        take_over_written(federation, self.begin_algorithm)
        self._take_new_optimizers()
        federation.bank.clear_probe_gradients()
        self.joint_step.local.begin(batch, batch_idx)
        self.running.next_batch()
        if batch.index == 0:
            start_round(federation)
        if batch.begins_phase and len(federation.algorithm.phases) > 1:
            start_phase(federation, batch.phase)
        if privacy is not None:
            privacy.begin_step(batch)
        if hooks.transfer.are_in_use:
            hooks.transfer.run(batch)
        if privacy is not None:
            privacy.record_minibatches(batch)
        if hooks.transfer.are_in_use:
            hooks.callbacks.after_transfer(batch)
        return batch

    def _take_new_optimizers(self) -> None:
        """Each client has its own, also if user code trains with others later on (``trainer.optimizers = [...]``)."""
        bank, module = self.federation.bank, self.joint_step.module
        if bank.training.given != module.trainer.optimizers:
            check_training(self.federation, module)
            bank.put_away()
            bank.training.use(module.trainer.optimizers, bank.training.scaler, bank.training.keep_gradients)

    @property
    def has_joint_step(self) -> bool:
        return self._joint_step is not None

    @property
    def is_within_joint_step(self) -> bool:
        """Whether some clients may have made a step that others have not."""
        return self._joint_step is not None and self._joint_step.is_going_on

    @property
    def running(self) -> RunningValues:
        """What the epoch has logged so far. Exists during a fit."""
        assert self._running is not None
        return self._running

    @property
    def evaluation(self) -> Evaluation:
        """What runs validation and test. Exists from the set-up on."""
        assert self._evaluation is not None
        return self._evaluation

    @evaluation.setter
    def evaluation(self, evaluation: Evaluation) -> None:
        self._evaluation = evaluation
