"""The passes of a vectorized group, eager or compiled. They leave only gradients behind until they are committed."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from operator import itemgetter
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.utils._pytree import tree_leaves

from lightning_fed.features.vectorized.below_vmap import for_each_client, map_tensors
from lightning_fed.features.vectorized.client_view import ClientView, LogCall
from lightning_fed.features.vectorized.compiled.capture import NotCaptured
from lightning_fed.features.vectorized.compiled.fusion import Fusion, fusion_for
from lightning_fed.features.vectorized.compiled.step import CompiledStep
from lightning_fed.features.vectorized.metrics import MetricCalls
from lightning_fed.features.vectorized.pure_functions import PureFunctions
from lightning_fed.features.vectorized.purity import Purity
from lightning_fed.features.vectorized.stacked_functions import ClientGenerators
from lightning_fed.features.vectorized.update import scaled
from lightning_fed.federation.clients.values import is_constant
from lightning_fed.federation.plan.joint_batch import ClientBatch
from lightning_fed.federation.steps.direct_calls import backpropagate, loss_and_extra
from lightning_fed.federation.steps.vectorizable import CannotVectorize


class Evaluated(NamedTuple):
    """The outputs of a step, its new buffers, the function that adds its gradients, and what a graph has done."""

    losses: Tensor | None
    extra: dict[str, Any]
    logged: list[LogCall]
    written: dict[int, Tensor]
    backward: Callable[[], None]
    fused: Fusion = Fusion()


class GroupPasses:
    """Evaluates the stacked ``batch`` of the bound group.

    Attributes:
        metrics: the calls of the first pass that counts.
    """

    def __init__(
        self, view: ClientView, purity: Purity, step: Callable[..., Any], parts: Sequence[ClientBatch], batch: Any
    ) -> None:
        self.local, self.module, self.bank = view.local, view.module, view.local.bank
        self._view, self._purity, self._step, self._parts, self._batch = view, purity, step, parts, batch
        self._clients = [part.client for part in parts]
        self.metrics = MetricCalls(purity.outside.metrics.values())

    @torch.enable_grad()
    def run(self, compiled: CompiledStep | None, optimizer: Optimizer) -> Evaluated:
        """Add the group's gradients to ``grad``, and write its buffers. After an exception, both are unchanged."""
        evaluate: Callable[[bool], Evaluated] = self.eager
        if compiled is not None:
            evaluate = partial(self._compiled, compiled, fusion_for(self.local, self._view.tensors, optimizer))

        def recompute() -> None:
            self.bank.training.clear_gradients()
            with torch.enable_grad():
                evaluate(False).backward()

        earlier = [(each, each.grad) for each in self.bank.parameters if each.grad is not None]
        self.bank.training.clear_gradients()
        try:
            first = evaluate(True)
            if first.losses is not None and first.fused.ball is not None:
                first.backward()
            elif first.losses is not None:
                self.local.passes.run(first.backward, self._clients, recompute)
        except Exception:
            self.metrics.undo()
            self.bank.training.clear_gradients()
            raise
        finally:
            for parameter, gradient in earlier:
                parameter.grad = gradient if parameter.grad is None else parameter.grad + gradient
        for number, value in first.written.items():
            self._view.tensors[number].copy_(value.detach())
        return first

    def _compiled(self, compiled: CompiledStep, fusion: Fusion, counts: bool) -> Evaluated:
        """With a graph if the step can be traced. The values that guard a graph decide whether the step is pure."""
        given, context, generators = self._inputs()
        run = partial(compiled.run, given, context, self._batch, generators, fusion)
        try:
            result = run(may_capture=False)
        except NotCaptured:
            self.eager(counts=False, on_metric=compiled.disable)
            result = run(may_capture=True)
        if result is None:
            return self.eager(counts)
        losses, extra, logged, replaced, backward = result
        return Evaluated(losses, extra, logged, self._written(given, replaced), backward, fusion)

    def _inputs(self) -> tuple[list[Tensor], dict[str, Tensor], ClientGenerators]:
        """The group's parameters and buffers, its ``client_context`` and its random streams."""
        local, parts, tensors = self.local, self._parts, self._view.tensors
        # Views of rows are not contiguous, and batch_norm under vmap would update a copy of such a buffer.
        # The copies also keep a step that fails from changing the rows.
        given = [each if each.requires_grad else each.clone(memory_format=torch.contiguous_format) for each in tensors]
        context = local.context_of(self._clients)
        self.bank.rows.align()
        return given, context, ClientGenerators(lambda: [*map(local.seed_of, parts)], local.device)

    def _written(self, given: Sequence[Tensor], replaced: dict[int, Tensor]) -> dict[int, Tensor]:
        for number, value in replaced.items():
            if given[number].requires_grad or getattr(value, "shape", None) != given[number].shape:
                raise CannotVectorize("the step replaces a parameter, or changes the shape of a buffer")
            if value.is_floating_point() and not given[number].is_floating_point():
                raise CannotVectorize("the step assigns floats to an integer buffer")
        return {number: each for number, each in enumerate(given) if not each.requires_grad} | replaced

    def eager(self, counts: bool, on_metric: Callable[[Exception], None] | None = None) -> Evaluated:
        """One forward pass at the present parameters. Metrics keep its updates only if it ``counts``."""
        local, (given, context, generators) = self.local, self._inputs()
        inputs = [each for each in given if each.requires_grad], context, self._batch
        functions = PureFunctions(len(self._parts), generators, self._view.tensors, inputs, self._purity.shared_tensors)
        metrics = self.metrics if counts else MetricCalls(self._purity.outside.metrics.values(), self.metrics)

        def of_one_client(_: Tensor, *arguments: Any) -> Any:
            *tensors, own_context, own_batch = arguments
            entries = tree_leaves(own_batch) if local.shows_gradients else None  # then hooks may read them
            with self._view.showing(tensors, own_context, metrics.batch_values) as logged:
                output = self._step(own_batch, *local.step_arguments)
                replaced = self._view.replaced(tensors)
            if entries is not None and [*map(id, entries)] != [*map(id, tree_leaves(own_batch))]:
                raise CannotVectorize("changes the entries of its minibatch, which a later hook may read")
            loss, extra = loss_and_extra(output, self.module.trainer.accumulate_grad_batches)
            if extra and not all(isinstance(leaf, Tensor) or is_constant(leaf) for leaf in tree_leaves(extra)):
                raise CannotVectorize("returns an object that cannot be split by client")
            return loss.reshape(()) if loss is not None and loss.dim() else loss, extra, logged, replaced

        arguments = [torch.empty(len(self._parts)), *given, context, self._batch]
        try:
            with self._purity.enforced(functions), metrics.intercepted(functions):
                losses, extra, logged, replaced = for_each_client(of_one_client, arguments)
        finally:
            if not counts:
                metrics.undo()
        if on_metric is not None and metrics.history:
            on_metric(CannotVectorize("it updates a torchmetrics object"))

        def backward() -> None:
            backpropagate(scaled(losses.sum(), self.bank.training.scaler))  # a client's weights are in its loss alone

        return Evaluated(losses, extra, logged, self._written(given, replaced), backward)

    def log(self, logged: list[LogCall]) -> None:
        if logged:
            with self.local.logs.capture(map_tensors(itemgetter(0), self._batch), clients=self._clients):
                for values, log in logged:
                    log(self.local, values)
