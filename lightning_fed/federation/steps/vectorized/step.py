"""The local step of a vectorized group: one call of ``training_step`` under ``torch.func.vmap`` for M clients."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from itertools import accumulate, chain, groupby, pairwise
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.optim import Optimizer

from lightning_fed.federation.clients.waves import ClientGroups
from lightning_fed.federation.plan.joint_batch import JointBatch
from lightning_fed.federation.steps.local_step import LocalStep
from lightning_fed.federation.steps.module_hooks import ModuleHooks
from lightning_fed.federation.steps.vectorized.client_view import ClientView
from lightning_fed.federation.steps.vectorized.compiled.step import CompiledStep
from lightning_fed.federation.steps.vectorized.passes import GroupPasses, irreversible
from lightning_fed.federation.steps.vectorized.per_client.effects import SideEffects, StepUsage
from lightning_fed.federation.steps.vectorized.per_client.values import leaves_of
from lightning_fed.federation.steps.vectorized.refusals import CannotVectorize, Regroup, Trial
from lightning_fed.federation.steps.vectorized.stacked_batch import stackable_parts, stacked_batch
from lightning_fed.federation.steps.vectorized.update import GroupUpdate
from lightning_fed.module_state.snapshot import Snapshot


class GroupResult(NamedTuple):
    """The losses ``[M]``, the other outputs, and functions to call with each client's number in that client's turn."""

    losses: Tensor | None
    extra: dict[str, Any]
    deferred: list[Callable[[int], None]]


class VectorizedStep:
    """Trains groups of clients; ``local`` trains them one by one."""

    def __init__(self, local: LocalStep, hooks: ModuleHooks) -> None:
        self.local, self.module, self.bank = local, local.module, local.bank
        self._hooks = hooks
        self._groups = ClientGroups(self.bank)
        self._view = ClientView(local)
        self._usage = StepUsage()
        self._tensors = self._view.tensors
        self._is_tried = self._writes_inputs = False
        self._retries = 2
        self.compiled = CompiledStep(self._view) if local.federation.policy.compile_clients else None
        self._update = GroupUpdate(local, self.compiled)

    def release(self) -> None:
        """Give each client its own optimizer state again."""
        self._groups.dissolve_all()

    def groups(self, joint: JointBatch, pending: Collection[int], clients_per_step: int) -> list[list[int]]:
        """The numbers of the pending parts of a joint step that train together, in the order in which they do."""
        metrics, keeps_values = self._usage.metrics, self._usage.written or self.bank.own.places
        keeps_order = keeps_values or metrics.needs_order or (metrics.updated and self._hooks.see_ends)
        kinds, groups = stackable_parts(joint), []
        if len(pending) < len(joint.parts):
            kinds = [[number for number in alike if number in pending] for alike in kinds]
        kinds = [numbers for alike in kinds for numbers in self._update.by_scale(joint.parts, alike)]
        for alike in chain(*map(consecutive, kinds)) if keeps_order else kinds:
            for numbers in (alike[at : at + clients_per_step] for at in range(0, len(alike), clients_per_step)):
                clients = [joint.parts[number].client for number in numbers]
                sizes = self._groups.sizes(clients) if self.local.gradient_step is None else [len(clients)]
                groups += [numbers[start:stop] for start, stop in pairwise([0, *accumulate(sizes)])]
        return sorted(groups, key=lambda group: group[0] if keeps_order or len(group) == 1 else -1)

    def run(
        self,
        joint: JointBatch,
        numbers: Sequence[int],
        optimizer: Optimizer,
        step: Callable[..., Any],
        lightning: Callable[..., Any],
        is_full: bool,
    ) -> GroupResult:
        """The local step of one group. ``lightning`` steps the optimizer of a single client.

        A group that ``is_full`` has the usual size, and gets a graph without padding.

        Raises:
            CannotVectorize: naming the obstacle. The clients are then unchanged.
        """
        parts, batch = [joint.parts[number] for number in numbers], stacked_batch(joint, numbers)
        local, clients, steps = self.local, [part.client for part in parts], parts[0].steps_optimizer
        trial = None if self._is_tried else Trial(local, joint, parts, step)
        self._writes_inputs |= trial is not None and trial.writes_inputs
        self.bank.training.entries.begin_turn()
        accumulates, step_one = self.bank.training.keep_gradients, None
        with self._groups.bound(
            clients, steps_optimizers=local.gradient_step is None, keeps_gradients=accumulates and not steps
        ):
            self._update.bind_scale(clients[0])
            effects = SideEffects(local, self._usage, clients, trial is not None)
            uses_graph = self._select_graph(len(parts), batch, is_full)
            passes = GroupPasses(self._view, step, parts, batch, effects)
            with torch.enable_grad(), self._undone_on_failure(trial, effects, batch) as before:
                if uses_graph and trial is not None:
                    # Undone, so that a resumed fit rounds like an uninterrupted one.
                    self._compare(trial, passes.eager().losses)
                    if self._usage.runs_per_client:
                        raise Regroup
                    before.restore()
                if uses_graph and self.compiled is not None:
                    first, recompute = passes.first_compiled(self.compiled, optimizer)
                else:
                    first, recompute = passes.first(passes.eager)
                    if trial is not None:
                        self._compare(trial, first.losses)
            losses, extra, logged, backward, fused = first
            passes.log(logged, clients)
            if losses is not None:
                with torch.enable_grad():
                    backward() if fused.ball is not None else local.passes.run(backward, clients, recompute)
                losses = losses.detach()
            if steps and fused.groups is None:
                step_one = self._update.step(optimizer, parts, losses, lightning)
        return GroupResult(losses, extra, [each for each in (effects.deferred(self._hooks.see_ends), step_one) if each])

    @contextmanager
    def _undone_on_failure(self, trial: Trial | None, effects: SideEffects, batch: Any) -> Iterator[Snapshot]:
        """Minibatches and parameters are only copied for steps that are known to write them."""
        inputs = [each for each in (*self.bank.parameters, *leaves_of(batch)) if isinstance(each, Tensor)]
        before, versions = Snapshot(), [each._version for each in inputs]
        if is_saved := self._writes_inputs or trial is not None:
            before.add([each.data for each in (*self._tensors, *inputs)])
        try:
            yield before
        except CannotVectorize as error:
            if not is_saved and versions != [each._version for each in inputs]:
                raise irreversible(error, "after changing its minibatch or parameters in place") from error
            effects.undo()
            before.restore()
            if trial is not None:
                trial.restore()
            raise

    def _select_graph(self, size: int, batch: Any, is_full: bool) -> bool:
        if self.compiled is None or not self.compiled.is_enabled:
            return False
        if self._update.scaler is not None:
            self.compiled.disable(CannotVectorize("precision='16-mixed' scales each client's loss"))
        elif self._usage.runs_per_client or self._usage.written or self.bank.own.places:
            self.compiled.disable(CannotVectorize("its metrics, Python numbers or attributes are handled per client"))
        return self.compiled.select(size, batch, is_full)

    def _compare(self, trial: Trial, losses: Tensor | None) -> None:
        self._is_tried = trial.compare(losses, may_retry=self._retries > 0)
        self._retries -= losses is not None


def consecutive(numbers: list[int]) -> Iterator[list[int]]:
    for _, run in groupby(enumerate(numbers), key=lambda pair: pair[1] - pair[0]):
        yield [number for _, number in run]
