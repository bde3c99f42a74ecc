"""Finds the values that the clients of a process share, and saves and restores them. Used in forked processes only."""

from __future__ import annotations

import copy
import itertools
import os
import pickle
import zlib
from collections import deque
from collections.abc import Container, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from types import CellType, FunctionType
from typing import Any

import numpy as np
import torch
from torch import Tensor

from lightning_fed._lightning import Trainer
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.plan.sources.loaders import members_of
from lightning_fed.isolation.sandbox import written_files
from lightning_fed.module_state.generators import is_generator, position_of, set_position
from lightning_fed.module_state.objects import has_dict
from lightning_fed.module_state.shared_values import (
    MAX_ENTRIES,
    MAX_VALUES,
    MODULE_ATTRIBUTE,
    PLAIN,
    Name,
    checksum_of,
    is_users,
    references,
)

FILE = "the file"
ABSENT: Any = object()
MUTABLE = (dict, list, set, deque)
MAX_BYTES = 64 << 20  # of a value that is sent to another process
MAX_DEPTH = 4  # of nested collections that count as one value
Slot = tuple[Any, Any]  # a dictionary, list, class or cell, and the key in it
Saved = tuple[Any, Any]  # an object, and a copy of its contents


@dataclass
class Place:
    """Where a value is kept.

    Attributes:
        value: as it was found.
        slot: where another object can take its place; None if it can only be changed in place.
        checksum: of the value as it was found; None for an object whose attributes are places themselves.
    """

    value: Any
    slot: Slot | None
    checksum: Any

    def get(self) -> Any:
        if self.slot is None:
            return self.value
        store, key = self.slot
        with suppress(LookupError, ValueError):
            if isinstance(store, CellType):
                return store.cell_contents
            if isinstance(store, type):
                return vars(store)[key]
            return dict.get(store, key, ABSENT) if isinstance(store, dict) else store[key]
        return ABSENT

    def bind(self, value: Any) -> None:
        if self.slot is None or value is self.get():
            return
        store, key = self.slot
        if isinstance(store, (type, CellType)):
            delattr(store, key) if value is ABSENT else setattr(store, key, value)
        elif value is not ABSENT:
            with suppress(IndexError):
                store[key] = value
        elif isinstance(store, dict):
            del store[key]

    def save(self) -> Saved:
        value = self.get()
        return value, copied(value)

    def restore(self, saved: Saved) -> None:
        self.bind(saved[0])
        fill(*saved)

    def split(self) -> Saved:
        """A second version that is independent of the present one; an iterator can only be replaced by two copies."""
        value = self.get()
        if isinstance(value, Iterator) and not is_users(type(value).__module__) and self.slot is not None:
            first, second = itertools.tee(value)
            self.bind(first)
            return second, second
        return self.save()

    def dump(self) -> bytes | None:
        """The value for another process; None unless it is plain data of moderate size."""
        value = self.get()
        with suppress(Exception):  # such as a defaultdict with a lambda
            payload = pickle.dumps(copied(value, is_portable=True)) if is_data(value) else None
            return payload if payload is not None and len(payload) <= MAX_BYTES else None
        return None

    def load(self, payload: bytes) -> None:
        """Inverse of :meth:`dump`. A tensor is replaced rather than overwritten: it may be a view of the dataset."""
        new, old = pickle.loads(payload), self.get()
        if is_generator(old) and type(new) is type(old):
            set_position(old, position_of(new))
        elif self.slot is None or (isinstance(old, MUTABLE) and isinstance(old, type(new))):
            fill(old, new)
        else:
            self.bind(new)


class File(Place):
    """A file, whose value is its contents."""

    def __init__(self, path: str) -> None:
        self.path = Path(path)
        contents = self.get()
        super().__init__(None, None, -1 if contents is None else zlib.crc32(contents))

    def get(self) -> Any:
        return self.path.read_bytes() if self.path.is_file() else None

    def bind(self, value: Any) -> None:
        if value is None or value is ABSENT:
            self.path.unlink(missing_ok=True)
        else:
            self.path.parent.mkdir(parents=True, exist_ok=True)
            self.path.write_bytes(value)

    def load(self, payload: bytes) -> None:
        self.bind(pickle.loads(payload))


def entries_of(collection: Any) -> list[Any]:
    """The first and the last entries of a collection; keys and values of a dictionary."""
    entries = [*dict.items(collection)] if isinstance(collection, dict) else [*collection]
    half = MAX_ENTRIES // 2
    return entries if len(entries) <= MAX_ENTRIES else entries[:half] + entries[-half:]


def is_data(value: Any, depth: int = MAX_DEPTH) -> bool:
    """Whether it consists of numbers, text, tensors, arrays and generators; parameters are objects."""
    if isinstance(value, (*MUTABLE, tuple)):
        return depth > 0 and all(is_data(entry, depth - 1) for entry in entries_of(value))
    return isinstance(value, (*PLAIN, np.ndarray)) or type(value) is Tensor or is_generator(value)


def is_whole(value: Any) -> bool:
    """Whether a value is one place, so that its entries are none. The entries of a small dictionary have names."""
    return not (isinstance(value, dict) and len(value) <= MAX_ENTRIES) and is_data(value)


def deep_checksum(value: Any) -> Any:
    if isinstance(value, (*MUTABLE, tuple)) and is_whole(value):
        parts = [repr(deep_checksum_of_entry(entry)) for entry in entries_of(value)]
        return hash((len(value), *(sorted(parts) if isinstance(value, set) else parts)))
    if isinstance(value, dict):
        return hash((len(value), *(repr(key) for key, _ in entries_of(value) if isinstance(key, (*PLAIN, tuple)))))
    return checksum_of(value)


def deep_checksum_of_entry(entry: Any) -> Any:
    return deep_checksum([*dict.items(entry)] if isinstance(entry, dict) else entry)


def copied(value: Any, depth: int = MAX_DEPTH, *, is_portable: bool = False) -> Any:
    """A copy of the data in a value, which refers to the same objects; ``is_portable`` gives a plain dictionary."""
    if isinstance(value, Tensor):
        return value.detach().clone() if type(value) is Tensor or depth == MAX_DEPTH else value
    if isinstance(value, np.ndarray) or is_generator(value):
        return copy.deepcopy(value)
    if depth and isinstance(value, dict):
        entries = {key: copied(entry, depth - 1) for key, entry in dict.items(value)}
        if is_portable:
            return entries
        made = copy.copy(value)
        fill(made, entries)
        return made
    if depth and type(value) in (list, tuple, deque):
        inner = [copied(entry, depth - 1) for entry in value]
        return deque(inner, value.maxlen) if type(value) is deque else type(value)(inner)
    return copy.copy(value) if isinstance(value, MUTABLE) else value


def fill(value: Any, contents: Any) -> None:
    """Give a mutable value the contents of a copy."""
    if contents is value:
        return
    if isinstance(value, Tensor):
        with torch.inference_mode(value.is_inference()):
            value.data = value.data.copy_(contents) if value.shape == contents.shape else contents
    elif isinstance(value, np.ndarray):
        if value.flags.writeable:
            value[...] = contents
    elif is_generator(value):
        set_position(value, position_of(contents))
    elif isinstance(value, dict):
        value.clear()
        for key, entry in contents.items():
            value[key] = entry
    elif isinstance(value, (list, set, deque)):
        value.clear()
        (value.update if isinstance(value, set) else value.extend)(contents)


def slot_of(parent: Any, position: int, name: Name, value: Any) -> Slot | None:
    """Where the value is kept that :func:`references` has found at a position of its parent."""
    kind, path = name
    owner, _, key = path.rpartition(".")
    if isinstance(parent, dict):
        return parent, next(itertools.islice(dict.keys(parent), position, None))
    if isinstance(parent, (list, deque)):
        return parent, position
    if isinstance(parent, type):
        return next(each for each in parent.__mro__ if each.__name__ == owner), key
    if isinstance(parent, FunctionType) and kind == "the closure variable":
        return (parent.__closure__ or ())[parent.__code__.co_freevars.index(key)], "cell_contents"
    if isinstance(parent, FunctionType) and kind == "the global":
        return vars(parent.__globals__[owner]) if owner else parent.__globals__, key
    store = vars(parent) if has_dict(parent) else {}
    return (store, key) if store.get(key, ABSENT) is value else None


def roots_of(trainer: Trainer, federation: Federation) -> Iterator[tuple[Name, Any]]:
    """The user's objects that take part in training."""
    module, dataset = trainer.lightning_module, getattr(trainer.train_dataloader, "dataset", None)
    yield (MODULE_ATTRIBUTE, type(module).__name__), module
    for callback in trainer.callbacks:  # type: ignore[attr-defined]
        yield ("the callback's attribute", type(callback).__name__), callback
    yield ("the data module's attribute", "datamodule"), getattr(trainer, "datamodule", None)
    yield ("the dataset's attribute", "dataset"), getattr(dataset, "data_of_user", dataset)
    yield ("the collate function's attribute", "collate_fn"), getattr(dataset, "collate_of_user", None)
    for client, feed in ({} if federation.sources is None else federation.sources.feeds).items():
        for loader in members_of(feed.source.loader):
            for part in ("dataset", "collate_fn"):
                yield ("the loader's attribute", f"loaders[{client}].{part}"), getattr(loader, part, None)


def find_places(
    trainer: Trainer, federation: Federation, files: Iterable[Name] = (), *, with_own: bool = False
) -> dict[Name, Place]:
    """The places that user code can reach, nearest first, and the files that this process has written.

    Args:
        trainer: whose module, callbacks and data.
        federation: its clients.
        files: further ones to include; other names are ignored.
        with_own: also the module's buffers and the values that each client has to itself.
    """
    module, own = trainer.lightning_module, [] if with_own else [*federation.bank.own.places.values()]
    own_slots = {(id(place.store), place.key) for place in own}
    own_objects = {*map(id, (*module.parameters(), *module.buffers()))}
    own_objects |= {id(place.store) for place in own if place.key is None}
    places: dict[Name, Place] = {}
    seen: dict[int, Any] = {}
    queue = deque[tuple[Name, Any, Slot | None, bool]]((*root, None, False) for root in roots_of(trainer, federation))
    for _ in range(MAX_VALUES):
        if not queue:
            break
        name, value, slot, is_own = queue.popleft()
        is_own |= id(value) in own_objects or (slot is not None and (id(slot[0]), slot[1]) in own_slots)
        with suppress(Exception):  # any object may be reached, such as a proxy that raises when it is inspected
            if not is_own and ((checksum := deep_checksum(value)) is not None or slot is not None):
                places.setdefault(name, Place(value, slot, checksum))
            if id(value) not in seen and not isinstance(value, Tensor) and not is_whole(value):
                seen[id(value)] = value
                for position, (inner, child) in enumerate(references(name, value)):
                    is_inside_own = is_own and inner[0] == name[0] and not isinstance(child, Iterator)
                    queue.append((inner, child, slot_of(value, position, inner, child), is_inside_own))
    for path, buffer in module.named_buffers() if with_own else ():
        places["the module's buffer", f"{type(module).__name__}.{path}"] = Place(buffer, None, checksum_of(buffer))
    for path in sorted({*written_files(), *(path for kind, path in files if kind == FILE)}):
        if not os.path.lexists(path) or (os.path.isfile(path) and os.path.getsize(path) <= MAX_BYTES):
            places[FILE, path] = File(path)
    return places


def checksums_of(places: Mapping[Name, Place]) -> dict[Name, Any]:
    return {name: place.checksum for name, place in places.items() if place.checksum is not None}


def is_inside(name: Name, other: Name) -> bool:
    """Whether a value is an entry or an attribute of another."""
    return name[0] == other[0] != FILE and name[1].startswith((f"{other[1]}[", f"{other[1]}."))


def outermost(names: Iterable[Name]) -> list[Name]:
    """Those that are not inside another, in their order."""
    found = dict.fromkeys(names)
    return [name for name in found if not has_parent(name, found)]


def has_parent(name: Name, names: Container[Name]) -> bool:
    kind, path = name
    return kind != FILE and any((kind, path[:end]) in names for end, letter in enumerate(path) if letter in ".[")


def differing(places: Mapping[Name, Place], checksums: Mapping[Name, Any]) -> dict[Name, bytes | None]:
    """The values that had other checksums in another process, as :meth:`Place.dump` gives them."""
    names = [name for name, checksum in checksums_of(places).items() if checksums.get(name, checksum) != checksum]
    return {name: places[name].dump() for name in outermost(names)}
