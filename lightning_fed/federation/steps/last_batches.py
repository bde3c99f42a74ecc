"""Lets a small client end its epoch and its accumulation window early, without ending those of the others."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from lightning_fed._lightning import Trainer
from lightning_fed._lightning.patches import Patches
from lightning_fed.federation.plan.joint_batch import ClientBatch, JointBatch
from lightning_fed.federation.steps.local_step import LocalStep
from lightning_fed.federation.steps.vectorizable import CannotVectorize


class LastBatches:
    """Makes ``trainer.is_last_batch`` true on each client's own last minibatch.

    What a client then does to hyperparameters, schedulers and flags is undone, since others go on. The same holds if it
    steps its optimizer before their accumulation window ends.

    Attributes:
        early: the clients that have learned in this joint step that their epoch ends, before the Trainer's does.
    """

    def __init__(self, local: LocalStep) -> None:
        self._local = local
        self.early: set[int] = set()
        self._client: int | None = None  # whose turn was the latest
        self._undo: list[Callable[[], None]] = []
        self._was_stopping = self._stops_later = self._is_short = False  # that client's last window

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
        self._client, self._is_short = part.client, part.steps_optimizer and not ends_window(local)

    def _postpone_stop(self) -> None:
        """An early client's request to stop waits for the end of the round."""
        if self.is_early() and (trainer := self._local.module.trainer).should_stop != self._was_stopping:
            trainer.should_stop, self._stops_later = self._was_stopping, self._stops_later or trainer.should_stop

    def _undo_early_turn(self) -> None:
        for undo in self._undo if self.is_early() or self._is_short else ():
            undo()

    def end_turns(self, joint: JointBatch) -> bool:
        """Undo the last client's turn like the others, unless training on this rank ends with it; tell if it stays.

        Call it while the settings of the phase apply, as they did before that turn.
        """
        stay = (self.is_early() or self._is_short) and all(part.is_last for part in joint.parts)
        if stay and self.is_early():
            stay = not self._local.federation.sampler.turns_in(joint.round)[joint.phase + 1 :].any()
        if not stay:
            self._undo_early_turn()
            self._undo = []
        return stay

    def end_step(self, joint: JointBatch) -> None:
        self._postpone_stop()
        if self._stops_later and joint.is_last_of_round:
            self._local.module.trainer.should_stop, self._stops_later = True, False
        local, stay = self._local, self.end_turns(joint)
        local.schedulers.end_step(not (stay and self.is_early()), ends_window(local), stay and self._is_short)
        self._client, self.early, self._undo, self._is_short = None, set(), [], False


def ends_window(local: LocalStep) -> bool:
    """Whether the joint step ends a window of gradient accumulation; a small client's last window is shorter."""
    joint, accumulate = local.joint, local.module.trainer.accumulate_grad_batches
    return joint is None or joint.is_last_of_round or (joint.index + 1) % accumulate == 0
