"""Warns of flags that may guard a step's creation of a layer or function, which a resumed fit would then lack."""

from __future__ import annotations

import warnings
from collections import Counter
from collections.abc import Collection, Mapping
from typing import Any

from lightning_fed.federation.clients.places import Place


class CreationFlags:
    """Suspects a flag if as many clients have set it as turns have created the object.

    Checkpoints keep the flag, since it may as well guard something that must not happen twice.
    """

    def __init__(self) -> None:
        self._flags: dict[str, list[tuple[str, bool]]] = {}  # by object, those of its owner from its first turn
        self._turns: Counter[str] = Counter()  # that have created it

    def add(self, name: str, found: list[Place]) -> None:
        """A turn has created an object, and changed some places for the first time."""
        self._turns[name] += 1
        if self._turns[name] == 1:
            beside = [place for place in found if place.name.rpartition(".")[0] == name.rpartition(".")[0]]
            self._flags[name] = [(place.name, place.stored) for place in beside if type(place.stored) is bool]

    def warn(self, name: str, of_clients: Collection[Mapping[str, Any]]) -> None:
        """The object has outlasted a joint step."""
        turns, found = self._turns[name], self._flags.pop(name, ())
        if flags := [flag for flag, value in found if sum(own.get(flag) is value for own in of_clients) == turns]:
            warnings.warn(
                f"A training step has created {name!r}, which checkpoints cannot hold. If {flags} records that, a "
                f"resumed fit lacks {name!r}. Test the attribute itself, or create it in __init__.",
                stacklevel=1,
            )
