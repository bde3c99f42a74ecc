"""Tells the size of a cached tensor, as in ``if length > self.cached_length``, from a count.

A size has neither a mean nor a total: the module must show it together with its tensor.
"""

from __future__ import annotations

from collections.abc import Container, Mapping
from itertools import islice
from typing import Any

from lightning_fed.federation.clients.places import Place
from lightning_fed.federation.clients.values import SHORT, atoms_of, is_leaf


def axes_of_size(
    name: str, own: Mapping[str, Any], places: Mapping[str, Place], common: Container[int]
) -> set[tuple[str, int]]:
    """Where a client's integer is a dimension of its tensors or arrays in the same object: the place and the axis."""
    beside = [key for key, place in places.items() if place.owner is places[name].owner and key in own]
    leaves = ((key, atom) for key in beside for atom in islice(atoms_of(own[key], common), SHORT) if is_leaf(atom))
    shapes = ((key, getattr(leaf, "shape", ())) for key, leaf in leaves if not getattr(leaf, "is_nested", False))
    return {(key, axis) for key, shape in shapes for axis, size in enumerate(shape) if size == own[name] > 1}
