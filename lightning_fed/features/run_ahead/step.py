"""Trains a round's clients one after another, within its first Trainer step."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from functools import partial
from itertools import islice

import torch
from torch import Tensor
from torch.optim import Optimizer

from lightning_fed._lightning.patches import Patches
from lightning_fed.features.run_ahead.conditions import is_unobserved
from lightning_fed.features.run_ahead.guard import Guard
from lightning_fed.features.run_ahead.logs import recording
from lightning_fed.features.run_ahead.minibatches import Minibatches
from lightning_fed.federation.plan.joint_batch import JointBatch
from lightning_fed.federation.position import Position
from lightning_fed.federation.steps.direct_calls import Outcome
from lightning_fed.federation.steps.hooks_in_use import END
from lightning_fed.federation.steps.joint_step import JointStep, Run

MAX_EXTRA_BYTES = 2**26  # of starting models that are copied although no optimizer state is saved in return


def has_taken(position: Position, joint: JointBatch) -> bool:
    taken = position.steps_taken.get(joint.index) if joint.round == position.round else None
    return taken is not None and all(part.client in taken for part in joint.parts)


class RunningAhead(JointStep):
    rounds_ahead, _is_off = 0, False  # of this fit
    _stop_at: int | None = None  # the step of this round in which a request to stop was undone
    _shown = -1  # the last batch of this round that the progress bar has shown in advance

    def install(self, begin: Callable[[int], JointBatch], patches: Patches) -> None:
        super().install(begin, patches)
        self._minibatches = patches.enter_context(closing(Minibatches(self.local)))
        self._patches = patches.enter_context(Patches())  # for one round

    def _take_step(self, joint: JointBatch, optimizer: Optimizer, *calls: Run) -> list[Outcome]:
        if joint.index == 0:
            self._patches.close()
            steps = self.federation.sampler.joint_steps_for(self.federation.sampler.turns_in(joint.round)[0])
            if min(steps, len(joint.parts)) > 1 and self._may_run_ahead(steps):
                self._run_round(joint, steps, optimizer, calls)
        if joint.index == self._stop_at:
            self._trainer.should_stop, self._stop_at = True, None
        self._hint.count_step(len(self.federation.position.steps_taken.get(joint.index, ())))
        return super()._take_step(joint, optimizer, *calls)

    def _may_run_ahead(self, steps: int) -> bool:
        is_plain = self._is_plain and not (self.hooks.are_in_use or getattr(self.module, "_compiler_ctx", None))
        is_new = not (self._is_off or self.federation.position.steps_taken)
        return is_plain and is_new and is_unobserved(self.local, steps) and self._minibatches.can_be_reordered

    def _run_round(self, first: JointBatch, steps: int, optimizer: Optimizer, calls: Sequence[Run]) -> None:
        bank, position = self.bank, self.federation.position
        bank.put_away()
        guard = Guard(self.local, self._minibatches.dataset)
        if guard.has_failed or (starts := self._copy_rows(optimizer)) is None:
            self._is_off = True
            return
        self.federation.sampler.is_taken = partial(has_taken, position)
        count, turns = self._minibatches.by_client(first)
        try:
            for number in range(steps):  # a share of the work for each step of the progress bar
                with guard.enforced(), self._at_later_steps(steps) as go_to:
                    for turn in islice(turns, -(-count // steps)):
                        go_to(turn)
                        self._stop_at = turn.index
                        self._train(turn, guard, optimizer, calls)
                if self.federation.ranks.world_size == 1 and any(self.federation.status.requests.values()):
                    break  # a signal: this Trainer step ends, and the checkpoint has the steps that were taken
                self._show_progress(self.local.batch_idx + min(number, steps - 2))
            self.rounds_ahead += 1
        except Exception:  # if it is the step's own, the usual order raises it again
            self._is_off = True
            guard.undo()
            position.steps_taken.clear()
            bank.training.reset()
            for rows, copies in zip(bank.matrices, starts):
                for row, start in zip(rows.matrix, copies):
                    row.copy_(start)
            self._minibatches.close()
        finally:
            self._stop_at = self._stop_at if guard.was_asked_to_stop else None

    def _train(self, turn: JointBatch, guard: Guard, optimizer: Optimizer, calls: Sequence[Run]) -> None:
        (part,), taken = turn.parts, self.federation.position.steps_taken
        with recording(self.local.logs) as logged:
            outcomes = self._run_one_by_one(turn, turn.parts, optimizer, *calls)
        taken.setdefault(turn.index, {})[part.client] = [outcomes[0][0] if outcomes else None, logged]
        if part.is_last:
            guard.end_turn()
            self.bank.training.reset_model(part.client)
            self.bank.training.detach()
            self.bank.put_away()

    def _copy_rows(self, optimizer: Optimizer) -> list[list[Tensor]] | None:
        """On the host, where equal rows share a copy; None if that costs more memory than running ahead saves."""
        has_state = not isinstance(optimizer, torch.optim.SGD) or optimizer.defaults["momentum"]
        copies: list[list[Tensor]] = [[], [], []]
        for kept, matrix in zip(copies, (rows.matrix for rows in self.bank.matrices)):
            for number, row in enumerate(matrix if matrix.shape[1] else ()):
                if number and torch.equal(row, matrix[number - 1]):
                    kept.append(kept[-1])
                elif number and matrix.nbytes > MAX_EXTRA_BYTES and not (has_state or self.bank.placement.offloads):
                    return None
                else:
                    kept.append(row.to("cpu", copy=True))
        return copies

    @contextmanager
    def _at_later_steps(self, steps: int) -> Iterator[Callable[[JointBatch], None]]:
        """Yields a function that gives ``global_step`` and the other counters their values in a step of the round."""
        local, federation, loop = self.local, self.federation, self._trainer.fit_loop.epoch_loop
        batches, first, batch_idx = loop.batch_progress, federation.position.joint_batch, local.batch_idx
        updates = loop.automatic_optimization.optim_progress.optimizer.step
        trackers = batches.total, batches.current, updates.total, updates.current
        counters = [(vars(each), name, count) for each in trackers for name, count in vars(each).items()]
        counters.append((vars(loop), "_batches_that_stepped", loop._batches_that_stepped))
        ends_epoch = federation.round + 1 == federation.epoch_start + federation.sampler.rounds_per_epoch

        def go_to(joint: JointBatch) -> None:
            for owner, name, count in counters:
                owner[name] = count + joint.index
            batches.is_last_batch = ends_epoch and joint.index == steps - 1
            federation.position.visit(joint)
            local.move_to(joint, batch_idx + joint.index)

        try:
            yield go_to
        finally:
            go_to(first)

    def _show_progress(self, batch_idx: int) -> None:
        """Advance the bar, and keep the replayed steps from moving it back."""
        if (bar := self._trainer.progress_bar_callback) is not None:
            if batch_idx == self.local.batch_idx and END not in vars(bar):
                self._shown = -1
                self._patches.hide_from_copies(bar)
                self._patches.wrap(bar, END, lambda show, *args: args[-1] > self._shown and show(*args))
            bar.on_train_batch_end(self._trainer, self.module, None, None, batch_idx)
            self._shown = batch_idx
