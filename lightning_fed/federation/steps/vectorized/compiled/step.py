"""Runs the user's step through TorchDynamo, and a group's graph in place of the single client's that Dynamo captures.

Dynamo sees stand-ins with the shapes of one client. On every call it checks its guards on what the step reads from
Python, looks up the graph's input tensors, and afterwards applies the step's side effects.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from copy import deepcopy
from dataclasses import dataclass, field
from functools import partial
from types import FunctionType
from typing import Any

import torch
from torch import Tensor
from torch.fx import GraphModule
from torch.utils._pytree import tree_map_only

from lightning_fed._lightning import LightningModule, rank_zero_warn
from lightning_fed.checks import first_line
from lightning_fed.federation.algorithm import Algorithm
from lightning_fed.federation.steps.vectorized.below_vmap import _functorch
from lightning_fed.federation.steps.vectorized.client_view import ClientView
from lightning_fed.federation.steps.vectorized.compiled.fusion import Fusion
from lightning_fed.federation.steps.vectorized.compiled.group_graph import DATA, SHARED, CannotTrace, GroupGraph
from lightning_fed.federation.steps.vectorized.compiled.random_inputs import Draw, draw_for_clients, extract_draws
from lightning_fed.federation.steps.vectorized.stacked_functions import ClientGenerators

MAX_GRAPHS = 8
TOO_MANY_GRAPHS = "its shapes, or Python values that it reads, keep changing (TORCH_LOGS=recompiles names them)"
LEVEL = 1  # of vmap in the eager step
DYNAMO_SETTINGS = {"skip_nnmodule_hook_guards": False, "suppress_errors": False, "specialize_float": True}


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
        if self.gradients:
            torch.autograd.backward([*self.gradients], [*self.gradients.values()])


class CompiledStep:
    """Evaluates groups with graphs, until a step cannot be traced."""

    def __init__(self, view: ClientView) -> None:
        self._view, self._local = view, view.local
        self._setting = view.local.federation.policy.compile_clients
        self.is_enabled = True
        self.graphs: dict[Any, GroupGraph] = {}
        self._stand_ins: list[Tensor] = []
        self._call: Call | None = None
        self._guarded: Callable[..., Any] | None = None

    def run(
        self, given: Sequence[Tensor], context: Any, batch: Any, generators: ClientGenerators, fusion: Fusion
    ) -> tuple[Any, ...] | None:
        """The losses, other outputs, log calls, replaced buffers, and the function that accumulates the gradients.

        Returns None, with nothing changed, if the step must run eagerly.
        """
        if not self.is_enabled:
            return None
        local, algorithm = self._local, self._local.federation.algorithm
        call = self._call = Call(len(given[0]), generators, fusion)
        self._stand_ins = self._stand_ins or [tensor.new_empty(tensor.shape[1:]) for tensor in given]
        for number, (stand_in, tensor) in enumerate(zip(self._stand_ins, given)):
            stand_in.requires_grad = tensor.requires_grad
            call.stacked[id(stand_in)] = number, tensor
        context, batch = tree_map_only(Tensor, call.stand_in, (context, batch))
        try:
            self._guarded = self._guarded or self._guard()
            with self._view.showing(self._stand_ins, context) as logged, local.precision.train_step_context():
                loss, extra = self._guarded(
                    local.module,
                    algorithm if algorithm.changes_loss else None,
                    context,
                    local.module.trainer.accumulate_grad_batches,
                    batch,
                    *local.step_arguments,
                )
                replaced = self._view.replaced(self._stand_ins)
        except Exception as error:
            if call.has_run:
                raise
            self._disable(error)
            return None
        finally:
            self._call = None
        return *tree_map_only(Tensor, call.of_group, (loss, extra, logged, replaced)), call.backward

    def _guard(self) -> Callable[..., Any]:
        torch.compiler.allow_in_graph(mark_loss)
        # Dynamo caches and counts graphs by code object, so each fit gets its own.
        function = FunctionType(client_step.__code__.replace(), {**globals()})
        guarded = torch.compile(function, backend=self._backend, fullgraph=True, dynamic=False)
        return torch._dynamo.config.patch(DYNAMO_SETTINGS)(guarded)

    def _disable(self, error: Exception) -> None:
        self.is_enabled = False
        self.graphs.clear()
        error = getattr(error, "inner_exception", error)
        is_limit = isinstance(error, torch._dynamo.exc.FailOnRecompileLimitHit)
        reason = TOO_MANY_GRAPHS if is_limit else first_line(error).rstrip(".")
        frames = getattr(error, "real_stack", None)
        where = f" at {frames[-1].filename}:{frames[-1].lineno}" if frames else ""
        rank_zero_warn(
            f"compile_clients={self._setting!r}: {type(self._local.module).__name__}.training_step runs eagerly from "
            f"now on: {reason}{where}."
        )

    def _backend(self, captured: GraphModule, examples: Sequence[Any]) -> Callable[..., Any]:
        graph = deepcopy(captured.graph)  # Dynamo still reads the original
        if any(node.op in ("get_attr", "call_module") for node in graph.nodes):
            raise CannotTrace("it uses a custom autograd function, a tensor hook or another nested graph")
        output, losses = graph.output_node(), graph.find_nodes(op="call_function", target=mark_loss)
        results: Any = output.args[0]
        output.args = ((*results, losses[0] if losses else None),)
        forward = GraphModule({}, graph)
        return partial(self._run_group, forward, extract_draws(forward))

    def _run_group(self, forward: GraphModule, draws: Sequence[Draw], *arguments: Tensor) -> list[Tensor]:
        call = self._call
        assert call is not None
        found = [(DATA, drawn) for drawn in draw_for_clients(draws, call.generators, call.size)]
        found += [call.stacked.get(id(argument), (SHARED, argument)) for argument in arguments]
        roles = tuple(role for role, _ in found)
        tensors = [tensor.contiguous() if role == DATA else tensor for role, tensor in found]
        dtype = torch.float64 if any(each.dtype == torch.float64 for each in tensors) else torch.float32
        inputs = [torch.tensor(call.fusion.scalars, dtype=dtype, device=self._local.device), *tensors]
        key = forward, call.size, call.fusion, roles, tuple((each.stride(), each.requires_grad) for each in tensors)
        if (graph := self.graphs.get(key)) is None:
            if len(self.graphs) == MAX_GRAPHS:
                raise CannotTrace(TOO_MANY_GRAPHS)
            graph = self.graphs[key] = GroupGraph(forward, inputs, roles, call.fusion, call.size, self._setting is True)
        call.has_run = True
        results = graph(inputs)
        call.gradients = {tensors[at]: each for at, each in zip(graph.trained, results[len(graph.are_stacked) :])}
        # As under vmap, so that a result that the step stores is not mistaken for a shared tensor.
        return [_functorch._add_batch_dim(x, 0, LEVEL) if own else x for x, own in zip(results, graph.are_stacked)]


def mark_loss(loss: Tensor) -> Tensor:
    """Identifies the loss in Dynamo's graph."""
    return loss.reshape(())


def client_step(
    module: LightningModule, algorithm: Algorithm | None, context: Any, accumulate: int, batch: Any, *args: int
) -> tuple[Tensor | None, dict[str, Any]]:
    """The function that Dynamo traces: one client's loss and other outputs."""
    if not torch.compiler.is_dynamo_compiling():
        raise CannotTrace("TorchDynamo is disabled")
    output: Any
    if algorithm is None:
        output = module.training_step(batch, *args)
    else:
        output = algorithm.run_training_step(lambda: module.training_step(batch, *args), batch, context)
    if output is None:
        return None, {}
    extra = {"loss": output} if isinstance(output, Tensor) else dict(output)
    loss = extra.pop("loss")
    return mark_loss(loss if accumulate == 1 else loss / accumulate), extra
