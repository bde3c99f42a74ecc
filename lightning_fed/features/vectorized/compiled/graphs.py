"""Traces a function of tensors for fixed shapes and strides, and replays or compiles the graph."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Any

import torch
from torch import Tensor

MAX_GRAPHS = 8  # of the update, and of the step for one group size and minibatch shape


class CannotTrace(RuntimeError):
    """The step must run eagerly; the message says why."""


class Graph:
    """A function that may change its inputs in place. Building the graph changes none of them.

    Callers must check that later inputs have the same shapes, strides and dtypes.
    """

    def __init__(self, function: Callable[..., list[Tensor]], inputs: Sequence[Tensor], compiles: bool) -> None:
        from torch.fx.experimental.proxy_tensor import make_fx

        # Parameters are disjoint views of one matrix. Separate examples keep the compiler from assuming an overlap.
        examples = [tensor.new_empty_strided(tensor.shape, tensor.stride()) for tensor in inputs]
        graph = make_fx(lambda *tensors: function(*tensors), tracing_mode="fake")(*examples)
        for node in graph.graph.find_nodes(op="call_function", target=torch.ops.aten.detach.default):
            node.replace_all_uses_with(node.args[0])
            graph.graph.erase_node(node)
        graph.graph.set_codegen(torch.fx.graph.CodeGen())
        graph.recompile()
        self._run: Any = graph.forward
        if compiles:
            from torch._inductor.compile_fx import compile_fx

            with torch.no_grad(), torch._C._DisableAutocast():
                self._run = compile_fx(graph, examples, config_patches={"size_asserts": False})

    def __call__(self, inputs: Sequence[Tensor]) -> Sequence[Tensor]:
        with torch.no_grad(), torch._C._DisableAutocast():  # the casts are in the graph
            return self._run(*inputs)


def scalars_for(values: tuple[float, ...], tensors: Sequence[Tensor], device: torch.device) -> Tensor:
    """Hyperparameters as one input of a graph, in the precision that its other inputs need."""
    is_double = any(tensor.dtype == torch.float64 for tensor in tensors)
    return cached_tensor(values, torch.float64 if is_double else torch.float32, device)


@lru_cache(maxsize=64)
def cached_tensor(values: tuple[float, ...], dtype: torch.dtype, device: torch.device) -> Tensor:
    return torch.tensor(values, dtype=dtype, device=device)
