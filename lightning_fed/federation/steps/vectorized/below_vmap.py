"""Access to the tensors of all clients of a vectorized group, while ``torch.func.vmap`` shows a step those of one."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor
from torch._functorch.pyfunctorch import VmapInterpreter, retrieve_current_functorch_interpreter
from torch._functorch.vmap import lazy_load_decompositions, vmap_increment_nesting
from torch.utils._pytree import tree_leaves, tree_map_only

_functorch: Any = torch._C._functorch


class Below:
    """A context below vmap, where tensors are those of all clients. ``lower()`` of the interpreter does more."""

    def __enter__(self) -> None:
        self._layer = _functorch.pop_dynamic_layer_stack()

    def __exit__(self, *error: object) -> None:
        _functorch.push_dynamic_layer_stack(self._layer)


def for_each_client(function: Callable[..., Any], arguments: Sequence[Any]) -> Any:
    """A faster ``torch.func.vmap(function, randomness="error")(*arguments)`` that passes on other values than tensors.

    The first argument is a tensor ``[M, ...]``; the others, and the result, may be nested containers.
    """
    lazy_load_decompositions()
    size = len(arguments[0])
    with vmap_increment_nesting(size, "error") as level:
        own = tree_map_only(Tensor, lambda each: _functorch._add_batch_dim(each, 0, level), [*arguments])
        return tree_map_only(Tensor, lambda each: _functorch._remove_batch_dim(each, level, size, 0), function(*own))


class Raw:
    """An argument as it is below vmap: a tensor of all clients, or a value that they share."""

    def __init__(self, value: Any, is_stacked: bool) -> None:
        self.value, self.is_stacked = value, is_stacked

    def of(self, number: int) -> Any:
        """One client's."""
        return self.value[number] if self.is_stacked else self.value


def raw(vmap: VmapInterpreter, value: Any) -> Raw:
    """Take an argument out of vmap; clients come first."""
    if not isinstance(value, Tensor) or not _functorch.is_batchedtensor(value):
        return Raw(value, False)
    tensor, dimension = _functorch._unwrap_batched(value, vmap.level())
    return Raw(tensor.movedim(dimension, 0) if dimension else tensor, dimension is not None)


def all_stacked(vmap: VmapInterpreter, *values: Any) -> list[Any] | None:
    """The tensors of all clients, and None for absent arguments; None if clients share one of them."""
    arguments = [raw(vmap, value) for value in values]
    are_own = all(argument.is_stacked or argument.value is None for argument in arguments)
    return [argument.value for argument in arguments] if are_own else None


def batched(vmap: VmapInterpreter, value: Any) -> Any:
    """Inverse of :func:`raw` for a stacked tensor."""
    return _functorch._add_batch_dim(value, 0, vmap.level()) if isinstance(value, Tensor) else value


def current_vmap() -> VmapInterpreter:
    """The vmap in which a function runs."""
    interpreter = retrieve_current_functorch_interpreter()
    assert isinstance(interpreter, VmapInterpreter)
    return interpreter


def leaked(value: Any) -> bool:
    """Whether something that outlives a vmap holds a tensor from inside of it."""
    return any(isinstance(leaf, Tensor) and _functorch.is_functorch_wrapped_tensor(leaf) for leaf in tree_leaves(value))
