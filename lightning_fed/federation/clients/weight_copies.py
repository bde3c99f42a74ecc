"""Recognizes collections with a tensor for each weight, such as a moving average, by their shapes or keys."""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Iterator
from functools import cached_property
from itertools import islice, product
from typing import Any

from torch import Size, Tensor, nn, strided

from lightning_fed.federation.clients.values import atoms_of, entries_of, equal, is_object

DEPTH, MAX_PARTS = 3, 32


class WeightCopies:
    """Searches values for copies of all or some of a module's weights, but not the objects whose ids are ``common``."""

    def __init__(self, module: nn.Module, common: Container[int]) -> None:
        self._module, self._common = module, common

    @cached_property
    def _shapes(self) -> Counter[Size]:
        named = *self._module.named_parameters(remove_duplicate=False), *self._module.named_buffers()
        return Counter(tensor.shape for _, tensor in named if not nn.parameter.is_lazy(tensor))

    @cached_property
    def _buffer_names(self) -> set[str]:
        """As the module and each of its submodules call them."""
        paths = (name.split(".") for name, _ in self._module.named_buffers())
        return {".".join(path[start:]) for path in paths for start in range(max(len(path) - 1, 1))}

    @cached_property
    def _dimensions(self) -> int:
        """A copy must include a matrix, unless the module has none."""
        return 2 if any(len(shape) > 1 for shape in self._shapes) else 1

    def find(self, path: str, value: Any, depth: int = 0) -> Iterator[tuple[str, Tensor]]:
        """Their float tensors, each after a path that is the same for all clients."""
        parts = [*entries_of(value).values()] if id(value) not in self._common and depth <= DEPTH else []
        tensors = [each for each in parts if type(each) is Tensor and each.layout == strided]
        has_matrix = any(each.dim() >= self._dimensions for each in tensors)
        is_of_buffers = bool(tensors) and isinstance(value, dict) and value.keys() <= self._buffer_names
        if is_of_buffers or (has_matrix and len(tensors) >= min(2, self._shapes.total())):
            if Counter(each.shape for each in tensors) <= self._shapes and not all(map(is_mask, tensors)):
                floats = (each for each in tensors if each.is_floating_point())
                yield from ((f"{path}#{number}{[*each.shape]}", each) for number, each in enumerate(floats))
        elif isinstance(value, dict) or is_object(value) or len(parts) <= DEPTH:  # not a replay buffer's entries
            for number, inner in enumerate(parts):
                yield from self.find(f"{path}.{number}", inner, depth + 1)


def holds_minibatch(value: Any, minibatch: Any, common: Container[int]) -> bool:
    """Whether one of its first tensors equals one of the minibatch. Single numbers may be equal by chance."""
    parts = (islice(atoms_of(each, common), MAX_PARTS) for each in (value, minibatch))
    tensors = ([x for x in each if type(x) is Tensor and not x.is_nested and x.numel() > 1] for each in parts)
    return any(one.dtype == other.dtype and equal(one, other) for one, other in product(*tensors))


def is_mask(tensor: Tensor) -> bool:
    return bool(((tensor == 0) | (tensor == 1)).all())
