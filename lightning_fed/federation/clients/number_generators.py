"""Gives each client its own position in a generator expression of numbers, such as I-JEPA's momentum schedule.

A generator cannot be copied, so its numbers are recorded. The position is an attribute beside it, and so per client.
"""

from __future__ import annotations

from numbers import Real
from threading import Lock
from typing import Any

from lightning_fed.module_state.generators import host_random_state


class RecordedGenerator:
    """Replaces a generator in an object's attributes. It stays shared if it yields random numbers or anything else.

    Args:
        attributes: those of the object.
        name: the generator's among them.
        start: tells this generator's positions from those of one that a hook or a resumed fit has replaced.
    """

    def __init__(self, attributes: dict[str, Any], name: str, start: str) -> None:
        self._attributes, self._key, self._start = attributes, f"_position_in_{name}", start
        self._next, self._numbers = attributes[name].__next__, list[Any]()
        self._shared: Any = None  # the generator, where the warning about shared iterators finds it
        self._lock = Lock()  # snapshots leave its owner alone, so SAM rewinds the position but not the record
        self.close = attributes[name].close
        if attributes.get(self._key, "").startswith(f"{start}+"):  # of an earlier federation
            attributes[self._key] = ""

    def __iter__(self) -> RecordedGenerator:
        return self

    def __next__(self) -> Any:
        if self._shared is not None:
            return self._next()
        start, _, count = self._attributes.get(self._key, "").partition("+")  # text, since numbers are averaged
        position = int(count) if start == self._start else 0
        if not self._numbers:
            before, first = host_random_state(), self._next()
            if not isinstance(first, Real) or host_random_state() != before:
                self._shared = self._next.__self__
                return first
            self._numbers.append(first)
        while position >= len(self._numbers):  # an idle rank's hook may see another rank's position
            self._numbers.append(self._next())
        self._attributes[self._key] = f"{self._start}+{position + 1}"
        return self._numbers[position]
