"""Runs the user's step through TorchDynamo, and a group's graph in place of the single client's that Dynamo captures.

Dynamo sees stand-ins with the shapes of one client. On every call it checks its guards on what the step reads from
Python, looks up the graph's input tensors, and afterwards applies the step's side effects.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import chain, repeat
from typing import Any

import torch
from torch import Tensor
from torch.fx import GraphModule
from torch.optim import Optimizer

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.checks import first_line
from lightning_fed.features.vectorized.below_vmap import _functorch, map_tensors
from lightning_fed.features.vectorized.client_view import ClientView
from lightning_fed.features.vectorized.compiled.capture import (
    GuardedStep,
    NotCaptured,
    forward_graph,
    is_changed_by_step,
)
from lightning_fed.features.vectorized.compiled.fusion import Fusion
from lightning_fed.features.vectorized.compiled.graphs import MAX_GRAPHS, CannotTrace, scalars_for
from lightning_fed.features.vectorized.compiled.group_graph import DATA, SHARED, GroupGraph
from lightning_fed.features.vectorized.compiled.padding import padded, padded_size
from lightning_fed.features.vectorized.compiled.random_inputs import Draw, draw_for_clients, extract_draws
from lightning_fed.features.vectorized.compiled.update import CompiledUpdate
from lightning_fed.features.vectorized.stacked_functions import ClientGenerators

MAX_SHAPES = 16  # pairs of a group size and minibatch shapes that get graphs; others run eagerly
TOO_MANY_GRAPHS = "Python values that it reads keep changing (TORCH_LOGS=recompiles names them)"
LEVEL = 1  # of vmap in the eager step


@dataclass
class Call:
    """One evaluation of a group. ``stacked`` has the role and the group's tensor for the id of each stand-in."""

    size: int
    generators: ClientGenerators
    fusion: Fusion
    stacked: dict[int, tuple[int, Tensor]] = field(default_factory=dict)
    gradients: dict[Tensor, Tensor] = field(default_factory=dict)
    has_run: bool = False

    def stand_in(self, tensor: Tensor) -> Tensor:
        first = tensor[0].detach()
        self.stacked[id(first)] = DATA, tensor
        return first

    def of_group(self, output: Tensor) -> Tensor:
        if id(output) in self.stacked:  # an input that the step has passed on
            return self.stacked[id(output)][1]
        return _functorch._remove_batch_dim(output, LEVEL, self.size, 0)

    def backward(self) -> None:
        """Add the gradients to ``grad``. Autograd would copy them, so it only gets those that need it."""
        storages, rest = set(), {}
        for weight, gradient in self.gradients.items():
            address = gradient.untyped_storage().data_ptr()
            if weight.grad is None and gradient.is_contiguous() and address not in storages:
                weight.grad = gradient
                storages.add(address)
            else:
                rest[weight] = gradient
        if rest:
            torch.autograd.backward([*rest], [*rest.values()])


class CompiledStep:
    """Evaluates groups with graphs, until a step cannot be traced."""

    def __init__(self, view: ClientView) -> None:
        self._view, self._local = view, view.local
        self._setting = view.local.federation.policy.compile_clients
        self.is_enabled = True
        self.graphs: dict[Any, GroupGraph] = {}
        self._stand_ins: list[Tensor] = []
        self._call: Call | None = None
        self.update = CompiledUpdate(view.local, self._setting is True, self.disable)
        self._guarded: dict[tuple[Any, ...], GuardedStep] = {}
        self._shape: tuple[Any, ...] = ()  # of the selected group: its padded size, then its minibatches' shapes
        self._is_full = False

    def select(self, size: int, batch: Any, is_full: bool) -> bool:
        """Prepare for a group, and return whether it uses a graph.

        Below ``MAX_SHAPES`` the answer does not depend on earlier groups, so a resumed fit rounds in the same way.
        """
        shapes: list[torch.Size] = []
        map_tensors(lambda tensor: shapes.append(tensor.shape[1:]), batch)
        federation, self._is_full = self._local.federation, is_full
        if not is_full:
            if not any(federation.sampler.work.batch_size in shape[:1] for shape in shapes):
                return False  # a few clients whose last minibatches happen to be equally short
            most = federation.policy.clients_per_step
            size = padded_size(size) if isinstance(most, str) else min(padded_size(size), most)
        self._shape = size, *shapes
        return self.is_enabled and (self._shape in self._guarded or len(self._guarded) < MAX_SHAPES)

    def step_optimizer(self, optimizer: Optimizer) -> bool:
        """Clip the selected group's gradients and update its weights; returns False if the caller must do that."""
        return self.is_enabled and self._is_full and self.update.step(optimizer)

    def run(
        self,
        given: Sequence[Tensor],
        context: Any,
        batch: Any,
        generators: ClientGenerators,
        fusion: Fusion,
        may_capture: bool,
    ) -> tuple[Any, ...] | None:
        """The losses, other outputs, log calls, replaced buffers, and the function that accumulates the gradients.

        Returns None, with nothing changed, if the step must run eagerly. Raises NotCaptured if it needs a new
        graph and ``may_capture`` is False.
        """
        if not self.is_enabled:
            return None
        local, algorithm = self._local, self._local.federation.algorithm
        call = self._call = Call(len(given[0]), generators, fusion)
        self._stand_ins = self._stand_ins or [tensor.new_empty(tensor.shape[1:]) for tensor in given]
        for number, (stand_in, tensor) in enumerate(zip(self._stand_ins, given)):
            stand_in.requires_grad = tensor.requires_grad
            call.stacked[id(stand_in)] = number, tensor
        context, batch = map_tensors(call.stand_in, (context, batch))
        try:
            if self._shape not in self._guarded:
                self._guarded[self._shape] = GuardedStep(self._backend)
            with self._view.showing(self._stand_ins, context) as logged, local.precision.train_step_context():
                loss, extra = self._guarded[self._shape](
                    local.module,
                    algorithm if algorithm.changes_loss else None,
                    context,
                    local.module.trainer.accumulate_grad_batches,
                    batch,
                    *local.step_arguments,
                    may_capture=may_capture,
                )
                replaced = self._view.replaced(self._stand_ins)
        except Exception as error:
            if call.has_run or (isinstance(error, NotCaptured) and not may_capture):
                raise
            self.disable(error)
            return None
        finally:
            self._call = None
        return *map_tensors(call.of_group, (loss, extra, logged, replaced)), call.backward

    def disable(self, error: Exception) -> None:
        """Run eagerly from now on, and warn with the reason."""
        self.is_enabled = False
        self.graphs.clear()
        error = getattr(error, "inner_exception", error)
        is_limit = isinstance(error, torch._dynamo.exc.FailOnRecompileLimitHit)
        reason = TOO_MANY_GRAPHS if is_limit else first_line(error).rstrip(".!")
        frames = getattr(error, "real_stack", None)
        where = f" at {frames[-1].filename}:{frames[-1].lineno}" if frames else ""
        rank_zero_warn(
            f"compile_clients={self._setting!r}: {type(self._local.module).__name__}.training_step runs eagerly from "
            f"now on: {reason}{where}."
        )

    def _backend(self, captured: GraphModule, examples: Sequence[Any]) -> Callable[..., Any]:
        local = self._local
        groups = [group for optimizer in local.bank.training.optimizers for group in optimizer.param_groups]
        if any(map(is_changed_by_step, [*groups, *local.federation.rules])):  # the graph would get the old values
            raise CannotTrace("it changes a setting of the optimizer or of a local rule")
        forward = forward_graph(captured)
        return partial(self._run_group, forward, extract_draws(forward))

    def _run_group(self, forward: GraphModule, draws: Sequence[Draw], *arguments: Tensor) -> list[Tensor]:
        call = self._call
        assert call is not None
        found = [(DATA, drawn) for drawn in draw_for_clients(draws, call.generators, call.size)]
        found += [call.stacked.get(id(argument), (SHARED, argument)) for argument in arguments]
        roles = tuple(role for role, _ in found)
        tensors = [tensor.contiguous() if role == DATA else tensor for role, tensor in found]
        size, inputs = self._shape[0], tensors
        if size > call.size:
            copies = iter(padded([tensor for role, tensor in zip(roles, tensors) if role != SHARED], size))
            inputs = [tensor if role == SHARED else next(copies) for role, tensor in zip(roles, tensors)]
        inputs = [scalars_for(call.fusion.scalars, tensors, self._local.device), *inputs]
        graph = self._graph_for(forward, inputs, roles, call.fusion)
        call.has_run = True
        results = graph.run(inputs)
        if size > call.size:
            are_stacked = chain(graph.are_stacked, repeat(True))
            results = [x[: call.size] if own else x for x, own in zip(results, are_stacked)]
            for role, tensor, copy in zip(roles, tensors, inputs[1:]):
                if role >= 0 and (call.fusion.groups is not None or not tensor.requires_grad):
                    tensor.detach().copy_(copy.detach()[: call.size])
        call.gradients = {tensors[at]: each for at, each in zip(graph.trained, results[len(graph.are_stacked) :])}
        # As under vmap, so that a result that the step stores is not mistaken for a shared tensor.
        return [_functorch._add_batch_dim(x, 0, LEVEL) if own else x for x, own in zip(results, graph.are_stacked)]

    def _graph_for(
        self, forward: GraphModule, inputs: list[Tensor], roles: tuple[int, ...], fusion: Fusion
    ) -> GroupGraph:
        key = self._shape, forward, fusion, roles, tuple((each.stride(), each.requires_grad) for each in inputs)
        if (graph := self.graphs.get(key)) is None:
            of_shape = sum(known[0] == self._shape for known in self.graphs)
            if of_shape == MAX_GRAPHS or len(self.graphs) == 2 * MAX_SHAPES:
                raise CannotTrace(TOO_MANY_GRAPHS)
            graph = self.graphs[key] = GroupGraph(forward, inputs, roles, fusion, self._shape[0], self._setting is True)
        return graph
