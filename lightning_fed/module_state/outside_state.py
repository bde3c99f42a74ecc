"""Detects and undoes changes to the state that a module's code keeps outside the module."""

from __future__ import annotations

import io
from collections import deque
from collections.abc import Callable, Container, Iterable, Iterator
from contextlib import suppress
from functools import cache, partial
from itertools import islice
from types import BuiltinMethodType, CellType, FunctionType, ModuleType
from typing import Any, NamedTuple

import numpy as np
from torch import Tensor
from torchmetrics import Metric, MetricCollection

from lightning_fed.module_state.generators import is_generator, position_bytes, position_of, set_position
from lightning_fed.module_state.objects import has_dict, walk
from lightning_fed.module_state.references import contents_of, is_unchanged
from lightning_fed.module_state.shared_values import HOLDERS, Name, is_installed_code, is_printed, is_users, references

MAX_VALUES, MAX_WATCHES = 2000, 256  # that each pass searches, and adds to the comparison; the nearest first
CACHED_FUNCTION: Any = type(cache(id))
LARGE = 4096  # entries of a list or a dictionary of which only the length is compared


class Watch(NamedTuple):
    """A piece of state. ``undo`` takes an earlier result of ``read``, and returns whether it had to change anything."""

    name: str
    read: Callable[[], Any]
    undo: Callable[[Any], bool]


class OutsideState:
    """The globals, closure variables, class attributes, containers and objects that can be reached from a module.

    Args:
        module: the user's.
        others: further objects to search, such as callbacks.
        known: the ids of containers and attribute dictionaries to leave out.

    Attributes:
        seen: all that was reached, by id.
        watches: of all but the following, whose changes cannot be undone cheaply.
        tensors: by id. ``metrics`` and ``files`` likewise.
        iterators: the names of those that the module can reach.
    """

    def __init__(self, module: object, others: Iterable[object], known: Container[int]) -> None:
        self._known, self.seen = known, dict[int, Any]()
        self.watches: list[Watch] = []
        self.tensors: dict[int, Tensor] = {}
        self.metrics: dict[int, Any] = {}
        self.files: dict[int, Any] = {}
        self.iterators: list[str] = []
        self._caches: list[tuple[Any, int]] = []  # each with its number of misses
        others = [*others]
        for children in (own_references, references):  # a library alone can reach the limits
            most = len(self.watches) + MAX_WATCHES
            for roots in ([module], others):
                with suppress(Exception):  # any object may be reached, such as a proxy that raises when it is inspected
                    found = walk([(("", type(root).__name__), root) for root in roots], children)
                    for (_, name), x in islice(found, MAX_VALUES):
                        self._add(name, x.__self__ if type(x) is BuiltinMethodType else x, roots is not others)
            del self.watches[most:]

    def include(self, objects: Iterable[Any], leaves: Iterable[tuple[str, Any]]) -> None:
        """Add the metrics among some objects, and named tensors, arrays and generators, regardless of limits."""
        self.metrics |= {id(each): each for each in objects if isinstance(each, (Metric, MetricCollection))}
        for name, leaf in leaves:
            if isinstance(leaf, Tensor):
                self.tensors[id(leaf)] = leaf
            elif (watch := watch_of(name, leaf)) is not None:
                self.watches.append(watch)

    def clear_new_caches(self) -> None:
        """Empty each ``lru_cache`` that has got entries since it was found."""
        for function, misses in self._caches:
            if function.cache_info().misses != misses:
                function.cache_clear()

    def _add(self, name: str, value: Any, is_of_module: bool) -> None:
        if not self._claim(value):
            return
        if isinstance(value, Tensor):
            self.tensors[id(value)] = value
        elif isinstance(value, (Metric, MetricCollection)):
            self.metrics[id(value)] = value
            self.seen |= {id(state): state for state in vars(value).values()}
        elif isinstance(value, io.IOBase):
            self.files[id(value)] = value
        elif isinstance(value, Iterator):
            self.iterators += [name] if is_of_module else []
        elif type(value) is CACHED_FUNCTION:
            self._caches.append((value, value.cache_info().misses))
        elif isinstance(value, FunctionType):
            self._add_function(value)
        elif isinstance(value, np.ndarray) and value.size > LARGE:  # probably data, and too slow to copy
            return
        elif (watch := watch_of(name, value)) is not None:
            self.watches.append(watch)
        elif isinstance(value, type):
            for owner in (each for each in value.__mro__ if is_users(each.__module__) and self._claim(each.__mro__)):
                self.watches.append(Watch(owner.__name__, vars(owner).copy, partial(undo_in_class, owner)))
        elif has_dict(value) and is_users_object(value) and self._claim(vars(value)):
            self.watches.append(watch_of_names(name, vars(value)))

    def _add_function(self, function: FunctionType) -> None:
        if is_users(package := function.__globals__.get("__name__")):
            if self._claim(function.__globals__):
                self.watches.append(watch_of_names(f"the globals of {package}", function.__globals__))
            for name, cell in zip(function.__code__.co_freevars, function.__closure__ or ()):
                if name != "__class__" and self._claim(cell):
                    self.watches.append(Watch(name, partial(contents_of_cell, cell), partial(undo_in_cell, cell)))

    def _claim(self, value: Any) -> bool:
        is_new = id(value) not in self.seen and id(value) not in self._known
        self.seen[id(value)] = value
        return is_new


def own_references(name: Name, value: Any) -> Iterable[tuple[Name, Any]]:
    """Without what the code of installed packages refers to, and without the nodes of a config."""
    return () if is_installed_code(value) or is_printed(value) else references(name, value)


def is_users_object(value: Any) -> bool:
    package = value.__name__ if isinstance(value, ModuleType) else type(value).__module__
    return is_users(package) or isinstance(value, HOLDERS)


def watch_of(name: str, value: Any) -> Watch | None:
    """Of a container, an array or a generator."""
    if isinstance(value, dict) and isinstance(type(value).keys, FunctionType):
        return None  # its entries are computed, as in the lazy registries of transformers
    if isinstance(value, (list, dict)) and len(value) > LARGE:
        return Watch(name, value.__len__, partial(truncate, value))
    if isinstance(value, (list, dict, set, deque)):
        return watch_of_entries(name, value)
    if isinstance(value, np.ndarray) and value.flags.writeable and not isinstance(value, np.memmap):
        return Watch(name, value.copy, partial(undo_in_array, value))
    if is_generator(value):
        return Watch(name, lambda: (position_bytes(value), position_of(value)), partial(rewind, value))
    return None


def watch_of_entries(name: str, container: Any) -> Watch:
    return Watch(name, partial(contents_of, container), partial(refill, container))


def watch_of_names(name: str, namespace: dict[str, Any]) -> Watch:
    return Watch(name, namespace.copy, partial(undo_names, namespace, namespace.__setitem__, namespace.__delitem__))


def undo_names(now: Any, assign: Callable[..., None], delete: Callable[..., None], before: dict[str, Any]) -> bool:
    """Python itself writes names such as ``__warningregistry__``, which do not count."""
    if is_unchanged(now, before):
        return False
    names = [name for name in {*now, *before} if not str(name).startswith("__")]
    changed = [name for name in names if name not in before or name not in now or now[name] is not before[name]]
    for name in changed:
        assign(name, before[name]) if name in before else delete(name)
    return bool(changed)


def undo_in_class(owner: type, before: dict[str, Any]) -> bool:
    return undo_names(vars(owner), partial(setattr, owner), partial(delattr, owner), before)


def contents_of_cell(cell: CellType) -> list[Any]:
    try:
        return [cell.cell_contents]
    except ValueError:  # it is empty
        return []


def undo_in_cell(cell: CellType, before: list[Any]) -> bool:
    if is_unchanged(contents_of_cell(cell), before):
        return False
    setattr(cell, "cell_contents", *before) if before else delattr(cell, "cell_contents")
    return True


def refill(container: Any, before: Any) -> bool:
    if is_unchanged(container, before):
        return False
    container.clear()
    (container.update if isinstance(before, (dict, set)) else container.extend)(before)
    return True


def truncate(container: Any, length: int) -> bool:
    is_changed = len(container) != length
    while len(container) > length:
        container.popitem() if isinstance(container, dict) else container.pop()
    return is_changed


def undo_in_array(array: np.ndarray, before: np.ndarray) -> bool:
    if is_changed := array.tobytes() != before.tobytes():
        array[...] = before
    return is_changed


def rewind(generator: Any, before: tuple[bytes, Any]) -> bool:
    if is_changed := position_bytes(generator) != before[0]:
        set_position(generator, before[1])
    return is_changed
