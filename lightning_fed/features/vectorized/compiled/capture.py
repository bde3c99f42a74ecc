"""Captures one client's forward pass with TorchDynamo, which guards the Python values that it reads."""

from __future__ import annotations

from collections.abc import Callable
from copy import deepcopy
from types import FunctionType
from typing import Any

import torch
from torch import Tensor
from torch.fx import GraphModule

from lightning_fed._lightning import LightningModule
from lightning_fed.features.vectorized.compiled.graphs import CannotTrace
from lightning_fed.federation.algorithm import Algorithm

DYNAMO_SETTINGS = {"skip_nnmodule_hook_guards": False, "suppress_errors": False, "specialize_float": True}


class NotCaptured(CannotTrace):
    """:func:`client_step` was called without a graph."""


class GuardedStep:
    """Calls :func:`client_step` with the graph from ``backend``, and captures it again if a guard fails."""

    def __init__(self, backend: Callable[..., Any]) -> None:
        torch.compiler.allow_in_graph(mark_loss)
        # Dynamo caches and counts graphs by code object, so each instance gets its own.
        function = FunctionType(client_step.__code__.replace(), {**globals()})
        self._capturing = torch.compile(function, backend=backend, fullgraph=True, dynamic=False)
        self._cached = torch._dynamo.run(function)

    def __call__(self, *args: Any, may_capture: bool) -> Any:
        try:
            return self._cached(*args)  # changing Dynamo's settings takes longer than checking its guards
        except NotCaptured:
            if not may_capture:
                raise
        with torch._dynamo.config.patch(DYNAMO_SETTINGS):
            return self._capturing(*args)


def forward_graph(captured: GraphModule) -> GraphModule:
    """A copy of Dynamo's graph whose last output is the loss, or None."""
    graph = deepcopy(captured.graph)  # Dynamo still reads the original
    if any(node.op in ("get_attr", "call_module") for node in graph.nodes):
        raise CannotTrace("it uses a custom autograd function, a tensor hook or another nested graph")
    output, losses = graph.output_node(), graph.find_nodes(op="call_function", target=mark_loss)
    results: Any = output.args[0]
    output.args = ((*results, losses[0] if losses else None),)
    return GraphModule({}, graph)


def is_changed_by_step(value: object) -> bool:
    """Inside a backend, whether the step changes a Python object. Dynamo does that after running the graph."""
    from torch._dynamo.symbolic_convert import InstructionTranslator

    effects = InstructionTranslator.current_tx().output.side_effects
    return value in effects and effects.is_modified(effects[value])


def mark_loss(loss: Tensor) -> Tensor:
    """Identifies the loss in Dynamo's graph."""
    return loss.reshape(())


def client_step(
    module: LightningModule, algorithm: Algorithm | None, context: Any, accumulate: int, batch: Any, *args: int
) -> tuple[Tensor | None, dict[str, Any]]:
    """The function that Dynamo traces: one client's loss and other outputs."""
    if not torch.compiler.is_dynamo_compiling():
        raise NotCaptured("TorchDynamo is disabled")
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
