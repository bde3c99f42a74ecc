"""Tells the size of a cached tensor, as in ``if length > self.cached_length``, from a count.

A size has neither a mean nor a total: the module must show it together with its tensor. The clients' caches agree where
they overlap, whereas samples that they have collected and counted do not.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Mapping
from contextlib import suppress
from itertools import islice
from math import isclose
from typing import Any

import torch

from lightning_fed.federation.clients.places import Place
from lightning_fed.federation.clients.values import CHECKSUM, SHORT, atoms_of, is_leaf

COMPARED = 32  # leading entries of a cache


def axes_of_size(
    name: str, own: Mapping[str, Any], places: Mapping[str, Place], common: Container[int]
) -> set[tuple[str, int]]:
    """Where a client's integer is a dimension of its tensors or arrays in the same object: the place and the axis."""
    beside = [key for key, place in places.items() if place.owner is places[name].owner and key in own]
    return {(key, axis) for key in beside for _, axes in _of_size(own[key], own[name], common) for axis in axes}


def _of_size(value: Any, size: Any, common: Container[int]) -> Iterator[tuple[Any, list[int]]]:
    """The tensors and arrays in a value, each with its axes that have this size or are filled up to it."""
    for leaf in islice(atoms_of(value, common), SHORT):
        if type(size) is int and is_leaf(leaf) and not getattr(leaf, "is_nested", False):
            long = [axis for axis, each in enumerate(getattr(leaf, "shape", ())) if each >= size > 1]
            yield leaf, [axis for axis in long if leaf.shape[axis] == size or _is_filled(leaf, axis, size)]


def _is_filled(leaf: Any, axis: int, size: int) -> bool:
    """Whether an entry of zeros follows the last one of a cache that was allocated in advance."""
    with suppress(TypeError, ValueError, RuntimeError):  # such as text or a sparse tensor
        last, following = (bool(leaf[(*[slice(None)] * axis, index)].any()) for index in (size - 1, size))
        return last and not following
    return False


def checksums(
    axes: Mapping[str, set[tuple[str, int]]],
    candidates: Iterable[str],
    clients: Iterable[Mapping[str, Any]],
    common: Container[int],
) -> dict[str, list[float]]:
    """What a rank adds to its numbers for :func:`without_sizes`.

    Args:
        axes: by integer, those whose size it has always had.
        candidates: the integers that this rank's clients have used like a cache's size.
        clients: the values of each.
        common: the ids of the module's own objects.
    """
    found = {CHECKSUM + name: [0.0] for name in candidates}
    pairs = {(name, key) for name, its in axes.items() for key, _ in its}
    for own in clients:
        for name, key in (pair for pair in pairs if {*pair} <= own.keys()):
            for number, (leaf, matching) in enumerate(_of_size(own[key], own[name], common)):
                along = [axis for axis in matching if (key, axis) in axes[name]]
                for index, checksum in enumerate(_leading_sums(leaf, along, own[name]) if along else ()):
                    found.setdefault(CHECKSUM.join(["", name, f"{key} {number} {index}"]), []).append(checksum)
    return found


def _leading_sums(leaf: Any, axes: list[int], size: int) -> list[float]:
    """A weighted sum of each leading entry along the first axis; a square mask gives its first column."""
    lengths = dict.fromkeys(axes, 1) | {axes[0]: min(size, COMPARED)}
    with suppress(TypeError, ValueError, RuntimeError):  # such as text or a sparse tensor
        part = torch.asarray(leaf[tuple(slice(lengths.get(axis)) for axis in range(leaf.ndim))], copy=True)
        entries = part.detach().cpu().real.double().movedim(axes[0], 0)[..., None].flatten(1).nan_to_num(0, 1, -1)
        return (entries * torch.arange(1, entries.shape[1] + 1)).mean(dim=1).tolist()
    return []


def without_sizes(numbers: Mapping[str, list[float]]) -> tuple[dict[str, list[float]], set[str]]:
    """The numbers of all ranks without checksums and the sizes of caches, and the names of those sizes."""
    sizes, counts = set(), set()
    for path, sums in numbers.items():
        if path.startswith(CHECKSUM):
            _, name, *entry = path.split(CHECKSUM)
            if not entry:
                sizes.add(name)
            elif not all(isclose(each, sums[0], rel_tol=1e-5, abs_tol=1e-5) for each in sums):
                counts.add(name)
    sizes -= counts
    return {path: each for path, each in numbers.items() if not (path.startswith(CHECKSUM) or path in sizes)}, sizes
