"""Access to the tensors of all clients of a vectorized group, while ``torch.func.vmap`` shows a step those of one."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch._functorch.pyfunctorch import VmapInterpreter, retrieve_current_functorch_interpreter
from torch._functorch.vmap import lazy_load_decompositions, vmap_increment_nesting
from torch.utils._pytree import tree_map_only

_functorch: Any = torch._C._functorch
LEAVES = {type(None), bool, int, float, str, partial}


class Below:
    """A context below vmap, where tensors are those of all clients. ``lower()`` of the interpreter does more."""

    def __enter__(self) -> None:
        self._layer = _functorch.pop_dynamic_layer_stack()

    def __exit__(self, *error: object) -> None:
        _functorch.push_dynamic_layer_stack(self._layer)


def map_tensors(function: Callable[[Tensor], Any], value: Any) -> Any:
    """``tree_map_only(Tensor, function, value)``, several times faster for the built-in containers."""
    if isinstance(value, Tensor):
        return function(value)
    if (kind := type(value)) in (list, tuple):
        return kind([map_tensors(function, inner) for inner in value])
    if kind is dict:
        return {key: map_tensors(function, inner) for key, inner in value.items()}
    return value if kind in LEAVES else tree_map_only(Tensor, function, value)


def for_each_client(function: Callable[..., Any], arguments: Sequence[Any]) -> Any:
    """A faster ``torch.func.vmap(function, randomness="error")(*arguments)`` that passes on other values than tensors.

    The first argument is a tensor ``[M, ...]``; the others, and the result, may be nested containers.
    """
    lazy_load_decompositions()
    size = len(arguments[0])
    with vmap_increment_nesting(size, "error") as level:
        own = map_tensors(lambda each: _functorch._add_batch_dim(each, 0, level), [*arguments])
        return map_tensors(lambda each: _functorch._remove_batch_dim(each, level, size, 0), function(*own))


def unwrapped(vmap: VmapInterpreter, value: Any) -> Tensor | None:
    """The tensor of all clients, ``[M, ...]``; None for a value that they share."""
    if not isinstance(value, Tensor) or not _functorch.is_batchedtensor(value):
        return None
    tensor, dimension = _functorch._unwrap_batched(value, vmap.level())
    return None if dimension is None else tensor.movedim(dimension, 0) if dimension else tensor


def all_stacked(vmap: VmapInterpreter, *values: Any) -> list[Any] | None:
    """The tensors of all clients, and None for absent arguments; None if clients share one of them."""
    tensors = [unwrapped(vmap, value) for value in values]
    return tensors if all(tensor is not None or value is None for tensor, value in zip(tensors, values)) else None


def batched(vmap: VmapInterpreter, value: Any) -> Any:
    """Inverse of :func:`unwrapped`."""
    return _functorch._add_batch_dim(value, 0, vmap.level()) if isinstance(value, Tensor) else value


def current_vmap() -> VmapInterpreter:
    """The vmap in which a function runs."""
    interpreter = retrieve_current_functorch_interpreter()
    assert isinstance(interpreter, VmapInterpreter)
    return interpreter
