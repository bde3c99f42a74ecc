"""Notices a float buffer that holds a running minimum or maximum, although the clients' buffers are averaged."""

from __future__ import annotations

import warnings
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch._C._functorch import maybe_current_level
from torch.func import debug_unwrap
from torch.overrides import TorchFunctionMode

from lightning_fed._lightning.patches import Patches
from lightning_fed.step_watchers.late_initialization import OF_TORCH

COMPARISONS = {"min", "max", "minimum", "maximum", "fmin", "fmax", "lt", "le", "gt", "ge"}
MAX_ENTRIES = 2**16  # of a watched buffer


def watch_running_extrema(local: Any, patches: Patches) -> None:
    """The first step shows which buffers change, and the second one how."""
    own, is_first = patches.enter_context(Patches()), True
    names = {each.name for each in local.bank.buffer_layers if each.size <= MAX_ENTRIES}
    names = {name for name in names if not name.endswith(OF_TORCH)}

    def buffers() -> dict[str, Tensor]:
        return {name: each for name, each in local.module.named_buffers() if name in names}

    def watched(step: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        nonlocal is_first
        before, comparisons = {name: each.detach().clone() for name, each in buffers().items()}, Comparisons(buffers())
        with nullcontext() if is_first or not names or has_fast_path(local.module) else comparisons:
            output = step(*args, **kwargs)
        after = buffers()
        names.intersection_update(name for name in before.keys() & after if not is_same(before[name], after[name]))
        for name, other in (each for each in comparisons.operands if each[0] in after):
            if any(is_same(after[name], extremum(before[name], other)) for extremum in (torch.minimum, torch.maximum)):
                warnings.warn(
                    f"The buffer {name!r} holds a running minimum or maximum. Buffers are averaged, so the global "
                    "model's range can be narrower than that of the data. If you need the whole range, compute it "
                    "before the fit, or in a pass with the final model.",
                    stacklevel=1,
                )
                break
        if not (is_first and names):
            names.clear()  # a vectorized step keeps this function for its other groups
            own.close()
        is_first = False
        return output

    def of_algorithm(prepare: Callable[..., Any], step: Callable[..., Any]) -> Any:
        return prepare(partial(watched, step))

    if names:
        own.wrap(local, "of_algorithm", of_algorithm)


def has_fast_path(module: nn.Module) -> bool:
    """Attention in evaluation mode has one, which a function mode turns off; that would change results."""
    return any(isinstance(layer, nn.MultiheadAttention) and not layer.training for layer in module.modules())


def is_same(first: Tensor, second: Tensor) -> bool:
    """In a vectorized step, for all of its clients."""
    return first.numel() == second.numel() and bool(debug_unwrap(first.flatten() == second.flatten().to(first)).all())


class Comparisons(TorchFunctionMode):
    """Collects the tensors that buffers are compared with elementwise, each after the buffer's name."""

    def __init__(self, buffers: dict[str, Tensor]) -> None:
        super().__init__()
        self._buffers = {id(each): (name, each, each.shape) for name, each in buffers.items()}
        self._level, self.operands = maybe_current_level(), list[tuple[str, Tensor]]()

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        is_comparison = not torch.compiler.is_compiling() and getattr(function, "__name__", "") in COMPARISONS
        if is_comparison and [*map(type, args)] == [Tensor, Tensor] and maybe_current_level() == self._level:
            for one, other in (pair for pair in (args, args[::-1]) if id(pair[0]) in self._buffers):
                name, buffer, shape = self._buffers[id(one)]
                if other.numel() == shape.numel():
                    self.operands.append((name, other.detach().to(buffer).reshape(shape).clone()))
        return function(*args, **(kwargs or {}))
