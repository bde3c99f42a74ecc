"""The local step of a vectorized group: one call of ``training_step`` under ``torch.func.vmap`` for M clients."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import accumulate, pairwise
from operator import itemgetter
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn.modules.batchnorm import _BatchNorm
from torch.optim import Optimizer
from torch.utils._pytree import tree_leaves

from lightning_fed.checks import first_line
from lightning_fed.features.vectorized.below_vmap import map_tensors
from lightning_fed.features.vectorized.client_view import ClientView
from lightning_fed.features.vectorized.compiled.step import CompiledStep
from lightning_fed.features.vectorized.groups import ClientGroups
from lightning_fed.features.vectorized.metrics import MetricCalls, metrics_in, only_sums
from lightning_fed.features.vectorized.passes import GroupPasses
from lightning_fed.features.vectorized.purity import Purity
from lightning_fed.features.vectorized.refusals import Trial
from lightning_fed.features.vectorized.stacked_batch import stackable_parts, stacked_batch
from lightning_fed.features.vectorized.update import GroupUpdate
from lightning_fed.federation.plan.joint_batch import JointBatch
from lightning_fed.federation.steps.gradient_step import runs
from lightning_fed.federation.steps.local_step import LocalStep
from lightning_fed.federation.steps.vectorizable import CannotVectorize, check_step_settings


class GroupResult(NamedTuple):
    """The losses ``[M]``, the other outputs, and functions to call with each client's number in that client's turn."""

    losses: Tensor | None
    extra: dict[str, Any]
    deferred: list[Callable[[int], None]]
    gradients: list[tuple[Tensor, Tensor | None]]  # by parameter, if hooks may read them

    def gradients_of(self, number: int) -> list[tuple[Tensor, Tensor | None]]:
        return [(parameter, None if stacked is None else stacked[number]) for parameter, stacked in self.gradients]

    def extra_of(self, number: int) -> dict[str, Any]:
        return map_tensors(lambda each: each[number].detach(), self.extra)


class VectorizedStep:
    """Trains groups of clients; ``local`` trains them one by one."""

    def __init__(self, local: LocalStep) -> None:
        self.local, self.module, self.bank = local, local.module, local.bank
        self._groups = ClientGroups(self.bank)
        self._view, self._purity = ClientView(local), Purity(local)
        self._is_tried = False
        self._retries = 2
        self.compiled = CompiledStep(self._view) if local.federation.policy.compile_clients else None
        self._update = GroupUpdate(local, self.compiled)

    def release(self) -> None:
        """Give each client its own optimizer state again."""
        self._groups.dissolve_all()

    def groups(self, joint: JointBatch, clients_per_step: int) -> list[list[int]]:
        """The numbers of the parts of a joint step that train together, in the order in which they do.

        Raises:
            CannotVectorize: if a setting or the module's state does not allow it.
        """
        check_step_settings(self.local)
        self._view.check_places()
        self._purity.begin_step()
        metrics = [metric for owner in self._purity.outside.metrics.values() for metric in metrics_in(owner)]
        keeps_order = bool(metrics) if self.local.sees_ends else not all(map(only_sums, metrics))
        kinds = [each for alike in stackable_parts(joint) for each in self._update.by_scale(joint.parts, alike)]
        if keeps_order:
            kinds = [alike[first:stop] for alike in kinds for first, stop in runs(alike)]
        groups: list[list[int]] = []
        for alike in kinds:
            size = 1 if self._needs_own_step(joint, alike[0]) else clients_per_step
            for numbers in (alike[at : at + size] for at in range(0, len(alike), size)):
                clients = [joint.parts[number].client for number in numbers]
                sizes = self._groups.sizes(clients, steps_optimizers=self._update.is_stacked())
                groups += [numbers[start:stop] for start, stop in pairwise([0, *accumulate(sizes)])]
        return sorted(groups, key=lambda group: group[0] if keeps_order or len(group) == 1 else -1)

    def _needs_own_step(self, joint: JointBatch, number: int) -> bool:
        """Only the sequential step handles a missing minibatch, and one of a single sample under BatchNorm."""
        batch = joint.parts[number].batch if joint.stacked is None else map_tensors(itemgetter(0), joint.stacked)
        is_single = any(isinstance(leaf, Tensor) and leaf.shape[:1] == (1,) for leaf in tree_leaves(batch))
        return batch is None or (is_single and any(isinstance(part, _BatchNorm) for part in self.module.modules()))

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
        local, parts, batch = self.local, [joint.parts[number] for number in numbers], stacked_batch(joint, numbers)
        clients, steps = [part.client for part in parts], parts[0].steps_optimizer
        if self.bank.bound is not None:  # its step may have given clients values of their own
            self._purity.begin_step()
        passes = GroupPasses(self._view, self._purity, step, parts, batch)
        if not self._is_tried:
            with any_error_refuses(self._purity):
                with self._bound(clients, steps=False), torch.enable_grad():
                    trial = Trial(local, parts, passes.eager(counts=False).losses)
                joint.unstack()
                self._is_tried = trial.compare(step, self._purity.outside.metrics.values(), self._retries > 0)
            self._retries -= bool(trial.together)
        with self._bound(clients, steps):
            with any_error_refuses(self._purity):
                first = passes.run(self._graphs_for(len(parts), batch, is_full), optimizer)
            passes.log(first.logged)
            losses, deferred = None if first.losses is None else first.losses.detach(), []
            # A client's hooks must not see the updates of later clients.
            if passes.metrics.history and (self.local.sees_ends or passes.metrics.is_out_of_order):
                passes.metrics.undo()
                deferred.append(partial(self._replay, passes.metrics))
            step_one = steps and first.fused.groups is None and self._update.step(optimizer, parts, losses, lightning)
            gradients = [(each, each.grad) for each in self.bank.parameters if local.shows_gradients and not step_one]
        return GroupResult(losses, first.extra, [*deferred, *([step_one] if step_one else [])], [*gradients])

    @contextmanager
    def _bound(self, clients: Sequence[int], steps: bool) -> Iterator[None]:
        self.bank.training.entries.begin_turn()
        keeps = self.bank.training.keep_gradients and not steps
        with self._groups.bound(clients, steps_optimizers=self._update.is_stacked(), keeps_gradients=keeps):
            self._update.bind_scale(clients[0])
            yield

    def _replay(self, metrics: MetricCalls, number: int) -> None:
        with self.local.precision.train_step_context():
            metrics.replay(number)

    def _graphs_for(self, size: int, batch: Any, is_full: bool) -> CompiledStep | None:
        if self.compiled is None or not self.compiled.is_enabled:
            return None
        if self._update.scaler is not None:
            self.compiled.disable(CannotVectorize("precision='16-mixed' scales each client's loss"))
        return self.compiled if self.compiled.select(size, batch, is_full) else None


@contextmanager
def any_error_refuses(purity: Purity) -> Iterator[None]:
    """If an error is the step's own, the sequential step raises it again."""
    try:
        yield
    except Exception as error:
        purity.outside.clear_new_caches()  # that step cannot use a tensor that was cached under vmap
        if isinstance(error, CannotVectorize):
            raise
        raise CannotVectorize(f"the vectorized step fails: {first_line(error)}") from error
