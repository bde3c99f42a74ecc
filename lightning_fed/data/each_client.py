"""Lets a hook that was written for one loader or dataset read and change those of all clients."""

from __future__ import annotations

import inspect
import warnings
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, SupportsIndex

import numpy as np
from torch import Tensor
from torch.utils.data import ConcatDataset, Dataset

VALUES = bool, int, float, str, bytes, type(None), np.number, list, tuple, set, dict, range, Tensor, np.ndarray


class EachClient:
    """Stands for one object of each client. Assignments and method calls reach all, and a value must be common."""

    def __init__(self, objects: Iterable[Any]) -> None:
        vars(self)["_objects"] = [*{id(each): each for each in objects}.values()]

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        """For ``isinstance``."""
        kinds = {*map(type, self._objects)}
        return kinds.pop() if len(kinds) == 1 else type(self)

    def __reduce_ex__(self, protocol: SupportsIndex) -> tuple[Any, ...]:
        return type(self), (self._objects,)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__") or "_objects" not in vars(self):
            raise AttributeError(name)
        values = [getattr(each, name) for each in self._objects]
        return partial(call_each, name, values) if inspect.ismethod(values[0]) else common(name, values)

    def __setattr__(self, name: str, value: Any) -> None:
        for each in self._objects:
            setattr(each, name, value)

    def __bool__(self) -> bool:
        return all(self._objects)


class EachSized(EachClient):
    """For datasets with a length, which a hook may test for."""

    def __len__(self) -> int:
        return sum(map(len, self._objects))

    def __getitem__(self, index: int) -> Any:
        return ConcatDataset(self._objects)[index]


def call_each(name: str, methods: Sequence[Any], /, *args: Any, **kwargs: Any) -> Any:
    """Differing results are no error, since a hook may call a method only because ``hasattr`` has found it."""
    results = [method(*args, **kwargs) for method in methods]
    with suppress(AttributeError):
        if not isinstance(result := common(name, results), EachClient) or isinstance(results[0], Dataset):
            return result  # any other object is a computed value, for which no stand-in would do
    warnings.warn(
        f"{name}() has a result for each client's data, and the hook gets the first client's. For those of all "
        "clients, call it on your own loaders or datasets.",
        stacklevel=1,
    )
    return results[0]


def common(name: str, values: Sequence[Any]) -> Any:
    """The value that all clients have, or a stand-in for their objects.

    Raises:
        AttributeError: if they have different values, or own collections, of which a hook might change only one.
    """
    first = values[0]
    if all(value is first for value in values):
        return first
    if not isinstance(first, VALUES):
        return (EachSized if all(hasattr(value, "__len__") for value in values) else EachClient)(values)
    is_immutable = not isinstance(first, (list, set, dict, Tensor, np.ndarray))
    if is_immutable and all(type(value) is type(first) and repr(value) == repr(first) for value in values):
        return first
    raise AttributeError(f"Each client's data has its own {name}. Use your own loaders or datasets, one per client.")
