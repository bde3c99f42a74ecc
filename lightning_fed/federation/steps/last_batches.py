"""Makes ``trainer.is_last_batch`` true on each client's last minibatch of an epoch, however small the client is."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from lightning_fed._lightning import Trainer
from lightning_fed._lightning.patches import Patches
from lightning_fed.federation.plan.joint_batch import ClientBatch, JointBatch
from lightning_fed.federation.steps.local_step import LocalStep
from lightning_fed.federation.steps.vectorizable import CannotVectorize


class LastBatches:
    """A client that ends early may apply its accumulated gradients, but must not end the epoch's schedule for others.

    Attributes:
        early: the clients that have learned in this joint step that their epoch ends, before the Trainer's does.
    """

    def __init__(self, local: LocalStep) -> None:
        self._local = local
        self.early: set[int] = set()
        self._client: int | None = None  # whose turn was the latest
        self._undo: list[Callable[[], None]] = []
        self._was_stopping = self._stops_later = False

    def install(self, patches: Patches) -> None:
        trainer = self._local.module.trainer
        base: Any = type(trainer)

        def is_last_batch(trainer: Trainer) -> bool:
            return bool(base.is_last_batch.fget(trainer)) or self._ends_early()

        patches.override(trainer, is_last_batch=property(is_last_batch))
        self._local.before_turn = self._before_turn

    def _ends_early(self) -> bool:
        local, federation = self._local, self._local.federation
        joint, part = local.joint, local.part
        if joint is None or joint.round + 1 != federation.epoch_start + federation.sampler.rounds_per_epoch:
            return False
        if local.logs.of_wave and any(each.is_last for each in joint.parts):
            raise CannotVectorize("reads trainer.is_last_batch, which differs between clients")
        if part is None or not part.is_last:
            return False
        self.early.add(part.client)
        return True

    def is_early(self) -> bool:
        """Whether the client whose turn was the latest is one of :attr:`early`."""
        return self._client in self.early

    def _before_turn(self, part: ClientBatch) -> None:
        """Before a client's last turn, remember the hyperparameters, schedulers and flags that others have left."""
        local, is_new = self._local, part.client != self._client
        if is_new:
            self._postpone_stop()
            self._undo_early_turn()
        if part.is_last and is_new and local.joint is not None and not local.joint.is_last_of_round:
            self._undo = [each.restorer() for each in (local.bank.training.entries, local.schedulers, local.flags)]
            self._was_stopping = local.module.trainer.should_stop
        self._client = part.client

    def _postpone_stop(self) -> None:
        """An early client's request to stop waits for the end of the round."""
        if self.is_early() and (trainer := self._local.module.trainer).should_stop != self._was_stopping:
            trainer.should_stop, self._stops_later = self._was_stopping, self._stops_later or trainer.should_stop

    def _undo_early_turn(self) -> None:
        for undo in self._undo if self.is_early() else ():
            undo()

    def end_step(self, joint: JointBatch) -> bool:
        """Returns whether the settings of an early client stay, which they do if training on this rank ends with it."""
        self._postpone_stop()
        if self._stops_later and joint.is_last_of_round:
            self._local.module.trainer.should_stop, self._stops_later = True, False
        stay = self.is_early() and all(part.is_last for part in joint.parts)
        if not (stay := stay and not self._local.federation.sampler.turns_in(joint.round)[joint.phase + 1 :].any()):
            self._undo_early_turn()
        self._client, self.early, self._undo = None, set(), []
        return stay
