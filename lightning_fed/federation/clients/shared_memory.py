"""Tensors that share memory without being the same tensor."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import pairwise
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.module_state.tensor_subclasses import is_sharded


def has_memory(tensor: Tensor) -> bool:
    is_special = is_lazy(tensor) or tensor.layout != torch.strided or tensor.is_meta or is_sharded(tensor)
    return not is_special and tensor.numel() > 0


def layout_of(tensor: Tensor) -> np.ndarray:
    """An array with a tensor's addresses. It must not be read, since they may be on a GPU."""
    size = tensor.element_size()
    strides = tuple(stride * size for stride in tensor.stride())
    layout = {"shape": (*tensor.shape,), "strides": strides, "typestr": f"|V{size}", "data": (tensor.data_ptr(), True)}
    return np.asarray(SimpleNamespace(__array_interface__={**layout, "version": 3}))


def tie_identical_buffers(module: nn.Module) -> None:
    """Make buffers that are the same view of the same memory one tensor, which rows keep tied."""
    first: dict[tuple[object, ...], Tensor] = {}
    for owner in module.modules():
        for name, buffer in [*owner.named_buffers(recurse=False)]:
            if type(buffer) is Tensor and has_memory(buffer):
                view = buffer.data_ptr(), buffer.dtype, buffer.shape, buffer.stride(), buffer.requires_grad
                if first.setdefault(view, buffer) is not buffer:
                    owner._buffers[name] = first[view]


def check_apart(module: nn.Module) -> None:
    """Refuse tensors that share memory without being one tensor: rows would part them.

    Raises:
        ValueError: naming both.
    """
    if pair := overlapping((*module.named_parameters(), *module.named_buffers())):
        raise ValueError(
            f"{pair[0]!r} and {pair[1]!r} of {type(module).__name__} share memory (`b.weight.data = a.weight.data`) "
            "but are separate tensors, so flattening would untie them. Tie them with `b.weight = a.weight`, "
            "take a slice in `forward`, or separate them with `.clone()`."
        )


def warn_of_parted_views(values: Iterable[tuple[str, Any]]) -> None:
    """Each client gets separate copies of the tensors and arrays that steps write."""
    if pair := overlapping(values):
        rank_zero_warn(
            f"{pair[0]!r} and {pair[1]!r} share memory that training steps write, but each client gets separate "
            "copies, so a write to one no longer changes the other. Keep one, and take the view where it is used."
        )


def overlapping(values: Iterable[tuple[str, Any]]) -> tuple[str, str] | None:
    """The names of two distinct tensors or arrays that share memory."""
    distinct = {id(value): (name, value) for name, value in values}.values()
    arrays = {name: layout_of(value) for name, value in distinct if isinstance(value, Tensor) and has_memory(value)}
    arrays |= {name: value for name, value in distinct if isinstance(value, np.ndarray)}
    places = sorted((each.ctypes.data, each.ctypes.data + each.nbytes, name) for name, each in arrays.items())
    for (_, stop, one), (start, _, other) in pairwise(places):
        if start < stop and np.shares_memory(arrays[one], arrays[other]):
            return one, other
    return None
