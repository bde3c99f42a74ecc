"""The one value that the module shows for all clients between rounds, and how a hook's change of it reaches them."""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Container, Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from lightning_fed.federation.clients.object_graph import LARGE
from lightning_fed.federation.clients.results import added, can_grow
from lightning_fed.federation.clients.values import (
    ABSENT,
    DICTIONARIES,
    copied,
    entries_of,
    equal,
    has_entries,
    is_buffer,
    is_container,
    is_object,
    is_stable_key,
    paths_in,
    rebuilt,
)
from lightning_fed.module_state.objects import MAX_DEPTH
from lightning_fed.module_state.tensor_subclasses import is_variable


def is_number(value: Any) -> bool:
    """Whether it has a mean; a tensor, if it is a single real number."""
    if isinstance(value, Tensor):
        return not value.dim() and value.is_floating_point()
    return type(value) in (int, float) or isinstance(value, np.floating)


def as_numbers(values: Sequence[Any]) -> list[float]:
    """Python's numbers for them. The tensors of a device are read in one transfer."""
    tensors = defaultdict[Any, list[Tensor]](list)
    for value in values:
        if isinstance(value, Tensor):
            tensors[value.device].append(value.detach())
    read = {device: iter(torch.stack(some).tolist()) for device, some in tensors.items()}
    values = [float(value) if isinstance(value, np.floating) else value for value in values]
    return [next(read[value.device]) if isinstance(value, Tensor) else value for value in values]


def mean_like(value: Any, numbers: Sequence[float]) -> Any:
    """The mean of numbers in the form of one of them; the number itself if they are all the same."""
    mean = numbers[0] if all(number == numbers[0] for number in numbers) else sum(numbers) / len(numbers)
    if isinstance(value, np.floating):
        return type(value)(mean)
    return torch.full_like(value, mean, requires_grad=is_variable(value)) if isinstance(value, Tensor) else mean


def counters_in(path: str, now: dict[Any, Any], earlier: dict[Any, Any]) -> list[str]:
    """The paths of a dictionary's integers that count from zero, as in ``counts[key] = counts.get(key, 0) + 1``."""
    if len(now) > LARGE:
        return []
    counts = isinstance(now, Counter) or getattr(now, "default_factory", None) is int
    integers = {key: value for key, value in now.items() if type(value) is int and is_stable_key(key)}
    return paths_in(path, [key for key, n in integers.items() if counts or not equal(earlier.get(key, n), n)])


def is_whole(value: Any, common: Container[int], depth: int) -> bool:
    """Whether it is shown as the first client has it, without means inside."""
    if not has_entries(value) or type(value) in (set, deque) or id(value) in common or depth > MAX_DEPTH // 2:
        return True
    return is_object(value) and is_buffer(entries_of(value).values())


class Union:
    """Combines the values that clients have in one place.

    Args:
        common: the ids of the module's own objects, which values only refer to.
        results: the paths of the collections that gather results.
    """

    def __init__(self, common: Container[int], results: Container[str]) -> None:
        self._common, self._results = common, results

    def numbers_in(self, path: str, value: Any, begin: Any, depth: int = 0) -> Iterator[tuple[str, Any, Any]]:
        """Each number in a value, with its path and what was there before the first step.

        Integers in a sequence count only where there was one before; others may be labels or sizes.
        """
        if is_number(value):
            yield path, value, begin
        elif path not in self._results and not is_whole(value, self._common, depth):
            entries, earlier = entries_of(value), entries_of(begin)
            is_sequence = is_container(value) and type(value) not in DICTIONARIES
            default = 0 if type(value) is Counter or getattr(value, "default_factory", None) is int else ABSENT
            for name, (key, inner) in zip(paths_in(path, entries), entries.items()):
                if is_stable_key(key) and (key in earlier or not is_sequence or type(inner) is not int):
                    yield from self.numbers_in(name, inner, earlier.get(key, default), depth + 1)

    def of(self, path: str, values: Sequence[Any], numbers: Mapping[str, Sequence[float]], depth: int = 0) -> Any:
        """A copy of the first value, with the means of ``numbers``, all clients' keys, and no results yet."""
        first = values[0]
        if is_number(first) and path in numbers:
            return mean_like(first, numbers[path])
        if path in self._results and can_grow(first) and id(first) not in self._common:
            return rebuilt(first, {})
        if is_whole(first, self._common, depth):
            return copied(first, common=self._common)
        found = {key: [inner] for key, inner in entries_of(first).items()}
        for other in values[1:] if type(first) in DICTIONARIES or is_object(first) else ():
            for key, inner in entries_of(other).items() if type(other) is type(first) else ():
                found.setdefault(key, []).append(inner)
        named = zip(paths_in(path, found), found.items())
        return rebuilt(first, {key: self.of(name, inner, numbers, depth + 1) for name, (key, inner) in named})

    def rebased(self, own: Any, before: Any, now: Any, depth: int = 0) -> Any:
        """A client's value after a hook has turned ``before`` into ``now``: only what the hook changed is replaced."""
        is_alike = type(own) is type(before) is type(now) and has_entries(now) and depth <= MAX_DEPTH // 2
        if not is_alike or any(id(value) in self._common for value in (own, before, now)):
            return copied(now, common=self._common)
        if can_grow(now) and len(now) > len(before) > 0 and (new := added(before, now)):
            return type(own)([*own, *copied(new, common=self._common)])
        mine, old, entries = dict(entries_of(own)), entries_of(before), entries_of(now)
        is_sequence = is_container(now) and type(now) not in DICTIONARIES
        if not entries or type(now) is set or (is_sequence and not len(mine) == len(old) == len(entries)):
            return copied(now, common=self._common)
        for key in old.keys() - entries.keys():
            mine.pop(key, None)
        for key, inner in entries.items():
            if not equal(old.get(key, ABSENT), inner):
                mine[key] = self.rebased(mine.get(key, ABSENT), old.get(key, ABSENT), inner, depth + 1)
        return rebuilt(now, mine)
