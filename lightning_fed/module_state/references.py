"""Remembers which objects some containers hold, to detect and undo changes in them."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain
from operator import is_
from typing import Any


class References:
    """Shallow copies of dictionaries, lists, deques and sets. Changes inside their entries are not seen."""

    def __init__(self) -> None:
        self._stores: list[tuple[Any, Any]] = []  # compared by identity, each with its copy
        self._sequences: list[Any] = []  # the same, flattened so that one pass compares all: entries and keys,
        self._dicts: list[dict[Any, Any]] = []  # and the dictionaries' values
        self._sizes: list[int] = []
        self._entries: list[Any] = []
        self._values: list[Any] = []
        self._plain: list[Any] = []  # compared with ==
        self._plain_copies: list[Any] = []

    def add(self, store: Any) -> None:
        """Remember the identities of a container's entries."""
        if isinstance(store, set):  # whose copy may have another order
            return self.add_plain(store, {*store})
        self._stores.append((store, contents_of(store)))
        is_dict = isinstance(store, dict)
        for sequence in [store, store.values()] if not is_dict and isinstance(store, Mapping) else [store]:
            self._sequences.append(sequence)
            self._sizes.append(len(sequence))
            self._entries.extend(sequence)  # `+=` would call a subclass's __radd__
        if is_dict:
            self._dicts.append(store)
            self._values += dict.values(store)

    def add_plain(self, store: Any, copy: Any) -> None:
        """Remember a container in which equal entries are interchangeable. Comparing it is faster."""
        self._plain.append(store)
        self._plain_copies.append(copy)

    def is_unchanged(self) -> bool:
        return (
            [*map(len, self._sequences)] == self._sizes
            and are_identical(chain(*map(dict.values, self._dicts)), self._values)
            and are_identical(chain(*self._sequences), self._entries)
            and is_unchanged(self._plain, self._plain_copies)
        )

    def changed(self) -> Iterator[tuple[Any, Any]]:
        """The containers that have changed, each with its earlier contents."""
        if not self.is_unchanged():
            yield from (pair for pair in self._stores if not has_same_entries(*pair))
            yield from (pair for pair in zip(self._plain, self._plain_copies) if not is_unchanged(*pair))

    def restore(self) -> None:
        for store, copy in self.changed():
            store.clear()
            if isinstance(copy, dict):
                for key, value in copy.items():
                    store[key] = value
            else:
                (store.update if isinstance(copy, set) else store.extend)(copy)


def contents_of(store: Any) -> Any:
    """A shallow copy of a mapping, list, deque or set, in the built-in type."""
    if isinstance(store, deque):
        return deque(store, store.maxlen)
    if type(store) is not dict and isinstance(store, dict) and type(store).__getitem__ is not dict.__getitem__:
        return {key: dict.__getitem__(store, key) for key in dict.keys(store)}  # its own lookup may run code
    return [*store] if isinstance(store, list) else {*store} if isinstance(store, set) else dict(store)


def is_unchanged(container: Any, before: Any) -> bool:
    """Whether a container equals its shallow copy. That takes a few nanoseconds for each identical entry."""
    try:
        return bool(container == before)
    except Exception:  # comparing tensors or arrays has no single answer
        return False


def has_same_entries(store: Any, copy: Any) -> bool:
    if len(store) != len(copy) or not are_identical(store, copy):
        return False
    return not isinstance(copy, dict) or are_identical(type(store).values(store), copy.values())


def are_identical(these: Iterable[Any], those: Iterable[Any]) -> bool:
    return all(map(is_, these, those))
