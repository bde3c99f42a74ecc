"""Clipping and the optimizer's update as one graph, which passes over weights, gradients and state only once.

It is separate from the graph of the backward pass, so that accumulation, loss scaling and gradient corrections can run
between the two.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from itertools import islice
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from lightning_fed.features.vectorized.clipping import clip_each
from lightning_fed.features.vectorized.compiled.graphs import MAX_GRAPHS, Graph, scalars_for
from lightning_fed.features.vectorized.compiled.optimizers import PREPARE, Update, is_supported
from lightning_fed.federation.steps.direct_calls import direct_step
from lightning_fed.federation.steps.local_step import LocalStep


class CompiledUpdate:
    """Steps the optimizer of the bound group. ``on_failure`` receives the error if a graph cannot be built."""

    def __init__(self, local: LocalStep, compiles: bool, on_failure: Callable[[Exception], None]) -> None:
        self._local, self._compiles, self._on_failure = local, compiles, on_failure
        self.graphs: dict[Any, Graph] = {}

    def step(self, optimizer: Optimizer) -> bool:
        """Clip and update. Returns False, with nothing changed, if the optimizer must do this itself."""
        if not is_supported(optimizer) or not isinstance(direct_step(optimizer), partial):  # else it has hooks
            return False
        stepped = [(group, w, w.grad) for group in optimizer.param_groups for w in group["params"]]
        stepped = [each for each in stepped if each[2] is not None]
        suitable = {id(w) for _, w, g in stepped if g.dtype in (torch.float32, torch.float64) and not g.is_sparse}
        if not stepped or len(suitable) < len(stepped):  # also if a parameter is listed twice
            return False
        updates = [PREPARE[type(optimizer)](group, optimizer.state, weight) for group, weight, _ in stepped]
        tensors = [tensor for (_, *own), update in zip(stepped, updates) for tensor in (*own, *update.state)]
        trainer = self._local.module.trainer
        limit = trainer.gradient_clip_val or 0.0
        clipping = ("value" if trainer.gradient_clip_algorithm == "value" else "norm") if limit else None
        values = (limit, *(float(value) for update in updates for value in update.scalars))
        inputs = [scalars_for(values, tensors, self._local.device), *tensors]
        kinds = tuple((update.apply, update.flags, len(update.state)) for update in updates)
        key = clipping, kinds, tuple((tensor.shape, tensor.stride(), tensor.dtype) for tensor in tensors)
        self._run(key, partial(apply_updates, clipping, updates), inputs)
        return True

    def _run(self, key: Any, function: Callable[..., list[Tensor]], inputs: Sequence[Tensor]) -> None:
        if (graph := self.graphs.get(key)) is None and len(self.graphs) < MAX_GRAPHS:
            try:
                graph = self.graphs[key] = Graph(function, inputs, self._compiles)
            except Exception as error:
                self._on_failure(error)
        if graph is not None:
            graph(inputs)
        else:
            with torch.no_grad():
                function(*inputs)


def apply_updates(clipping: str | None, updates: Sequence[Update], scalars: Tensor, *tensors: Tensor) -> list[Tensor]:
    """``tensors`` are each parameter's weight, gradient and state; ``scalars`` begins with the clipping limit."""
    remaining = iter(tensors)
    arguments = [[*islice(remaining, 2 + len(update.state))] for update in updates]
    gradients = [own[1] for own in arguments]
    if clipping is not None:
        gradients = [gradient.clone() for gradient in gradients]  # the compiler then need not store them
        clip_each(gradients, scalars[0], by_value=clipping == "value")
    parts = torch.split(scalars[1:], [len(update.scalars) for update in updates])
    for update, part, gradient, (weight, _, *state) in zip(updates, parts, gradients, arguments):
        update.apply(*update.flags, part, weight, gradient, *state)
    return []
