"""The joint step that trains vectorized groups, and falls back to sequential steps."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from itertools import chain, takewhile
from typing import Any

from torch.optim import Optimizer

from lightning_fed._lightning import LightningModule
from lightning_fed._lightning.patches import Patches
from lightning_fed.features.vectorized.clients_per_step import clients_per_step_for
from lightning_fed.features.vectorized.hidden_state import HiddenState, replace_empty_states
from lightning_fed.features.vectorized.refusals import check_vectorized
from lightning_fed.features.vectorized.step import GroupResult, VectorizedStep
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.plan.joint_batch import ClientBatch, JointBatch
from lightning_fed.federation.steps.direct_calls import Outcome
from lightning_fed.federation.steps.joint_step import JointStep, Run
from lightning_fed.federation.steps.vectorizable import CannotVectorize


class VectorizedJointStep(JointStep):
    _vectorized: VectorizedStep | None = None

    def __init__(self, federation: Federation, module: LightningModule) -> None:
        super().__init__(federation, module)
        self._action = f"[Strategy]{type(self._trainer.strategy).__name__}.training_step"  # as Lightning calls it
        self.clients_per_step = clients_per_step_for(self.local)
        self._vectorized, self._callbacks = VectorizedStep(self.local), None
        self.follow_callbacks()

    def install(self, begin: Callable[[int], JointBatch], patches: Patches) -> None:
        super().install(begin, patches)
        patches.callback(lambda: replace_empty_states(self.bank.training.optimizers, HiddenState, defaultdict))

    def follow_callbacks(self) -> None:
        known = self._callbacks
        super().follow_callbacks()
        if self._vectorized is not None and self._callbacks is not known:
            try:
                check_vectorized(self.local)
            except CannotVectorize as error:
                self._stop_vectorizing(str(error), warns=self.federation.policy.clients_per_step != "heuristic")

    def rows_changed(self) -> None:
        """Drop what vectorized steps know of the rows' layout. Call it between groups, once the rows have changed."""
        if self._vectorized is not None:
            self._vectorized.release()
            self._vectorized = VectorizedStep(self.local)
        super().rows_changed()

    def _run_clients(
        self, joint: JointBatch, optimizer: Optimizer, closure: Run, step: Run, lightning: Run
    ) -> list[Outcome]:
        self.clients_per_step.resume(self.bank.timed_group_size)
        if self._vectorized is not None and self.hooks.need_sequential_steps:
            warns = self.federation.policy.clients_per_step != "heuristic"
            self._stop_vectorizing("each client's on_train_batch_start must directly precede its step", warns=warns)
        number = self.clients_per_step.begin(len(joint.parts))
        if number > 1 and joint.parts:
            outcomes = self._run_groups(joint, number, optimizer, closure, step, lightning)
        else:
            outcomes = self._run_one_by_one(joint, joint.parts, optimizer, closure, step, lightning)
        self.clients_per_step.end(len(joint.parts))
        self.bank.timed_group_size = self.clients_per_step.selected
        return outcomes

    def _stop_vectorizing(self, reason: str, *, warns: bool = True) -> None:
        if self._vectorized is not None:
            self._vectorized.release()
            self._vectorized = None
        self.clients_per_step.give_up(reason, warns=warns)

    def _run_groups(
        self,
        joint: JointBatch,
        clients_per_step: int,
        optimizer: Optimizer,
        closure: Callable[[], Any],
        step: Callable[..., Any],
        lightning: Callable[[Callable[[], Any]], None],
    ) -> list[Outcome]:
        """Train vectorized groups, and sequentially the clients that are in none."""
        vectorized, parts = self._vectorized, joint.parts
        assert vectorized is not None
        outcomes: list[Outcome] = []
        of_group, full_size = self.local.of_algorithm(self.local.lean(step)), clients_per_step
        if vectorized.compiled is not None:
            full_size = min(full_size, len(self.federation.exchange.share_of(self.federation.cohort)))
        groups, reason = [[number] for number in range(len(parts))], None
        if self.local.sees_ends:
            joint.unstack()  # the hooks get each client's minibatch
        of_last: list[Any] = []  # the gradients that callbacks would find after sequential steps
        try:
            groups = vectorized.groups(joint, clients_per_step)
            while groups:
                if singles := [parts[number] for (number,) in takewhile(lambda group: len(group) == 1, groups)]:
                    self._unstack_module(parts)
                    outcomes += self._run_one_by_one(joint, singles, optimizer, closure, step, lightning)
                    del groups[: len(singles)]
                    continue
                is_full = len(groups[0]) == full_size
                with self._profiler.profile(self._action):
                    result = vectorized.run(joint, groups[0], optimizer, of_group, lightning, is_full)
                if groups[0][-1] == len(parts) - 1:
                    of_last = result.gradients_of(-1)
                outcomes.append(self._end_group(result, [parts[number] for number in groups.pop(0)]))
        except CannotVectorize as error:
            reason = str(error)
        finally:
            self._unstack_module(parts)
        if reason is not None:
            rest = [parts[number] for number in sorted(chain(*groups))]
            outcomes += self._run_one_by_one(joint, rest, optimizer, closure, step, lightning)
            self._stop_vectorizing(reason)  # only now, since the step's own error needs no warning
        if of_last and self.bank.bound != parts[-1].client:
            self.bank.put_away()
            self.bank.training.show_spent(of_last)
        if self.hooks.callbacks.is_seen and self.bank.bound is None and self.local.gradient_step is None:
            replace_empty_states(self.bank.training.optimizers, defaultdict, HiddenState)
        return outcomes

    def _unstack_module(self, parts: Sequence[ClientBatch]) -> None:
        if self.bank.bound is None and parts:
            self.bank.show(parts[-1].client)

    def _end_group(self, result: GroupResult, parts: Sequence[ClientBatch]) -> Outcome:
        losses, deferred = result.losses, result.deferred
        for number, part in enumerate(parts if deferred or self.local.sees_ends else ()):
            with self.local.turn(part):
                for finish in deferred:
                    finish(number)
                if part.steps_optimizer:
                    self.bank.training.show_spent(result.gradients_of(number))
                if self.local.sees_ends:
                    self.local.flags.after_forward()
                    self.hooks.end({} if losses is None else {"loss": losses[number], **result.extra_of(number)}, part)
        return losses, result.extra_of(-1)
