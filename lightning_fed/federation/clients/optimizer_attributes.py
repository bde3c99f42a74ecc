"""Finds the numbers that user code keeps in an optimizer's attributes, such as the counter of a warm-up."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from lightning_fed.federation.clients.callback_numbers import default_of, is_small, named_optimizers
from lightning_fed.federation.clients.object_graph import place_in
from lightning_fed.federation.clients.optimizer_state import GroupEntries
from lightning_fed.federation.clients.places import Place
from lightning_fed.federation.clients.values import atoms_of, copied, equal, is_constant
from lightning_fed.module_state.objects import added_attributes


class OptimizerAttributes:
    """Compares the attributes of a Trainer's optimizers with those at the start of the joint step."""

    def __init__(self) -> None:
        self._before: list[tuple[Place, int, dict[str, Any]]] = []

    def __reduce__(self) -> tuple[Any, ...]:
        return OptimizerAttributes, ()  # Lightning's wrappers cannot be pickled

    def begin_step(self, trainer: Any) -> None:
        patterns = [Place(name, vars(owner), "", owner, None) for name, owner in named_optimizers(trainer)]
        self._before = [(pattern, len(pattern.store), copied(numbers_of(pattern))) for pattern in patterns]

    def changes(self, entries: GroupEntries) -> Iterator[tuple[Place, Any]]:
        """The places that have changed, with their earlier values; not those that the optimizer's own step writes."""
        for pattern, size, before in self._before:
            if len(pattern.store) == size and all(equal(pattern.store.get(key), old) for key, old in before.items()):
                continue
            for key, now in numbers_of(pattern).items():
                old = before.get(key, default_of(place := place_in(pattern, key)))
                if not (equal(old, now) or entries.has_attribute(pattern.owner, key)):
                    yield place, old


def numbers_of(pattern: Place) -> dict[str, Any]:
    """Also collections and plain objects of numbers, such as a history of gradient norms."""
    added = added_attributes(pattern.owner).items()
    return {key: value for key, value in added if is_small(value) or all(map(is_constant, atoms_of(value)))}
