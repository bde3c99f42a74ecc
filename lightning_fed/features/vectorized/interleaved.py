"""Hides from the user's step that vectorized convolutions return their clients' channels interleaved in memory.

The layout decides whether ``view`` and ``flatten`` share memory, and in which order dropout draws its mask. So only
functions to which it makes no difference get such a tensor. Any other gets a copy in the layout of one client alone,
and that copy replaces the tensor from then on.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor

MARK = "_interleaved"

NAMES = {
    F: "conv2d max_pool2d avg_pool2d batch_norm group_norm relu relu6 leaky_relu elu gelu silu hardtanh hardswish",
    torch: "max_pool2d relu relu_ tanh sigmoid",
    Tensor: "relu relu_ tanh sigmoid size dim __len__",
}
KEEP_LAYOUT = {getattr(owner, name) for owner, names in NAMES.items() for name in names.split()}
KEEP_LAYOUT |= {getattr(Tensor, name).__get__ for name in ("shape", "ndim", "dtype", "device")}
ARITHMETIC = {Tensor.add, Tensor.add_, Tensor.mul, torch.add, torch.mul}


@dataclass
class Mark:
    """Of an interleaved tensor.

    Attributes:
        is_channels_last: the layout that it would have for one client alone.
        copy: in that layout, once a function has needed it.
    """

    is_channels_last: bool
    copy: Tensor | None = None


def mark_of(value: Any) -> Mark | None:
    return vars(value).get(MARK) if isinstance(value, Tensor) else None


def mark_like(result: Tensor, input: Tensor) -> None:
    """Mark the interleaved result of a function, which for one client keeps the layout of its input."""
    known = mark_of(input)
    is_channels_last = known.is_channels_last if known else input.stride(1) == 1 and input.stride(2) > 1
    vars(result).setdefault(MARK, Mark(is_channels_last))


def accepts_interleaved(function: Callable[..., Any], args: Iterable[Any]) -> bool:
    """Whether the layout of the first argument makes no difference to a function."""
    if function not in ARITHMETIC:
        return function in KEEP_LAYOUT
    marks = [mark_of(value) for value in args if isinstance(value, Tensor)]
    return len({mark.is_channels_last if mark and mark.copy is None else None for mark in marks}) == 1


def as_alone(value: Any, *, makes_copy: bool = True) -> Any:
    """An argument with the copies of interleaved tensors in their place."""
    if type(value) in (list, tuple):
        return type(value)(as_alone(inner, makes_copy=makes_copy) for inner in value)
    if (mark := mark_of(value)) is None:
        return value
    if mark.copy is None and makes_copy:
        with torch.enable_grad():
            mark.copy = (
                value.movedim(1, -1).contiguous().movedim(-1, 1) if mark.is_channels_last else value.contiguous()
            )
    return value if mark.copy is None else mark.copy
