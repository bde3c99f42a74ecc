"""Tells plain objects, whose state is their attributes, from those of libraries, and searches and creates them."""

from __future__ import annotations

import io
import sys
import threading
from argparse import Namespace
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, MutableMapping
from contextlib import suppress
from enum import Enum
from functools import lru_cache
from types import FunctionType, MemberDescriptorType, SimpleNamespace
from typing import Any

from torch import Tensor
from torch.quasirandom import SobolEngine

Keys = tuple[Any, ...]
type Named[Key] = tuple[Key, Any]

# Packages whose code is not the user's.
LIBRARIES = {
    *(sys.stdlib_module_names - {"__main__"}),
    *("lightning", "pytorch_lightning", "lightning_fabric", "lightning_fed"),
    *("torch", "torchmetrics", "numpy", "tqdm", "wandb"),
}
# Packages whose objects are opaque.
INFRASTRUCTURE = {
    *(LIBRARIES - {"abc", "typing", "collections", "lightning_fed", "torchmetrics"}),
    *("pandas", "matplotlib", "datasets", "omegaconf", "rich"),
    *("mlflow", "comet_ml", "neptune", "clearml", "tensorboard", "tensorboardX", "optuna", "ray"),
}
CALLBACK_MODULES = ("lightning.pytorch.callbacks.callback", "pytorch_lightning.callbacks.callback")
RESOURCES = (io.IOBase, threading.Thread, threading.Condition, type(threading.Lock()), type(threading.RLock()))
MAX_DEPTH = 12  # of nested objects that are searched
OF_OPTIMIZERS = {
    *("state", "defaults", "param_groups"),
    *("_opt_called", "_zero_grad_profile_name", "_warned_capturable_if_run_uncaptured"),
    *(f"_optimizer_{call}_{at}_hooks" for call in ("step", "state_dict", "load_state_dict") for at in ("pre", "post")),
    *("_optimizer", "_strategy", "_on_before_step", "_on_after_step"),  # of Lightning's wrapper
}


def has_dict(value: Any) -> bool:
    """Whether ``vars`` accepts an object. A ``TypeVar`` has a dictionary, but does not show it."""
    kind: Any = type(value)
    return _shows_dict(kind)


def has_own_attributes(collection: Any) -> bool:
    """Whether it has a ``__dict__`` beside its entries, as a subclass of ``list`` does."""
    return has_dict(collection) and vars(collection) is not collection


@lru_cache(maxsize=1024)
def _shows_dict(kind: Any) -> bool:
    return bool(kind.__dictoffset__) and any("__dict__" in vars(base) for base in kind.__mro__)


@lru_cache(maxsize=1024)
def slots_of(kind: Any) -> dict[str, MemberDescriptorType]:
    """The descriptors of the ``__slots__`` of a class and its bases."""
    members = [item for base in kind.__mro__ if "__slots__" in vars(base) for item in vars(base).items()]
    return {name: member for name, member in members if isinstance(member, MemberDescriptorType)}


class Slots(MutableMapping[str, Any]):
    """A live view of the attributes of an object with ``__slots__``, like ``vars`` of other objects."""

    def __init__(self, owner: Any) -> None:
        kind: Any = type(owner)
        self._owner, self._slots, self._others = owner, slots_of(kind), vars(owner) if _shows_dict(kind) else {}

    def __getitem__(self, key: str) -> Any:
        with suppress(AttributeError):
            return self._slots[key].__get__(self._owner) if key in self._slots else self._others[key]
        raise KeyError(key)

    def __setitem__(self, key: str, value: Any) -> None:
        if key in self._slots:
            self._slots[key].__set__(self._owner, value)
        else:
            self._others[key] = value

    def __delitem__(self, key: str) -> None:
        if key in self._slots:
            self._slots[key].__delete__(self._owner)
        else:
            del self._others[key]

    def __iter__(self) -> Iterator[str]:
        return iter([key for key in (*self._slots, *self._others) if key in self])

    def __len__(self) -> int:
        return sum(1 for _ in self)


def attributes_of(owner: Any) -> MutableMapping[str, Any]:
    """A live view of an object's attributes, which bypasses ``__setattr__``."""
    kind: Any = type(owner)
    return Slots(owner) if slots_of(kind) else vars(owner)


def added_attributes(optimizer: Any) -> dict[str, Any]:
    """The attributes of an optimizer other than torch's and Lightning's."""
    return {name: value for name, value in vars(optimizer).items() if name not in OF_OPTIMIZERS}


@lru_cache(maxsize=1024)
def is_plain_class(kind: Any) -> bool:
    bases = [base for base in kind.__mro__[:-1] if base not in (SimpleNamespace, SobolEngine, *Namespace.__mro__)]
    if not any(map(is_ours, bases)):  # Lightning's base class of callbacks has no state, so a helper may derive from it
        bases = [base for base in bases if base.__module__ not in CALLBACK_MODULES]
    return bool(_shows_dict(kind) or slots_of(kind)) and INFRASTRUCTURE.isdisjoint(map(package_of, bases))


def package_of(kind: Any) -> str:
    return str(kind.__module__).partition(".")[0]


def is_plain_object(value: Any) -> bool:
    """Whether an object's state is its attributes. Loggers, datasets and owners of files or threads are not plain."""
    kind: Any = type(value)
    return is_plain_class(kind) and not any(isinstance(inner, RESOURCES) for inner in [*attributes_of(value).values()])


def children_of(value: Any) -> Mapping[Any, Any]:
    """What a collection or an object holds, by key, index or name. The caller decides which values to enter."""
    if isinstance(value, dict):
        return value
    is_collection = isinstance(value, (list, tuple)) or type(value) in (deque, set)
    return dict(enumerate(value)) if is_collection else attributes_of(value)


def walk[Key](
    roots: Iterable[Named[Key]], children: Callable[[Key, Any], Iterable[Named[Key]]]
) -> Iterator[Named[Key]]:
    """Some named values and all that they hold, nearest first. An object that is reached twice is entered once."""
    queue, seen = deque(roots), {}
    while queue:
        name, value = queue.popleft()
        yield name, value
        if id(value) not in seen:
            seen[id(value)] = value
            queue.extend(children(name, value))


def parts_in(value: Any, enters: Callable[[Any], bool], max_depth: int | None = None) -> Iterator[Named[Keys]]:
    """A value and what its collections and objects hold, each after the keys that lead to it."""

    def children(keys: Keys, part: Any) -> Iterable[Named[Keys]]:
        is_entered = len(keys) != max_depth and enters(part)
        return [((*keys, key), child) for key, child in children_of(part).items()] if is_entered else ()

    return walk([((), value)], children)


def closure_of(function: FunctionType) -> Iterator[tuple[str, Any]]:
    """The names and values of a function's closure variables."""
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or ()):
        with suppress(ValueError):  # not assigned yet
            yield name, cell.cell_contents


def is_ours(kind: Callable[..., Any]) -> bool:
    """Whether it is a class or function of this package, which may lead to the engine."""
    return str(getattr(kind, "__module__", None)).startswith("lightning_fed.")


@lru_cache(maxsize=1024)
def is_restorable(kind: Any) -> bool:
    """Whether an instance is fully described by its attributes, and making or dropping one runs no code."""
    if not is_plain_class(kind) or is_ours(kind):
        return False
    bases = [base for base in kind.__mro__[:-1] if base is not SimpleNamespace]
    return not any(vars(base).get(name) for base in bases for name in ("__new__", "__del__"))


def name_of(kind: type) -> str:
    """The same in a spawned rank, where the script's module has another name."""
    return f"{str(kind.__module__).replace('__mp_main__', '__main__')}.{kind.__qualname__}"


def with_attributes(kind: Any, attributes: Mapping[str, Any]) -> Any:
    """An instance whose constructor has not run."""
    instance: Any = kind.__new__(kind)
    attributes_of(instance).update(attributes)
    return instance


def class_named(name: str) -> type:
    """The latest definition of a restorable class, enumeration or tensor subclass, which may be local to a function.

    Raises:
        ValueError: if the program has not defined it.
    """
    kinds: list[type] = [object]
    for kind in kinds:
        children: list[type] = type.__subclasses__(kind)
        kinds += [child for child in children if child.__base__ is kind]
    for kind in reversed(kinds):
        is_named = name.endswith(kind.__qualname__) and name_of(kind) == name
        if is_named and (is_restorable(kind) or issubclass(kind, (Enum, Tensor))):
            return kind
    raise ValueError(f"A client's saved state has an object of the class {name}. Import that class before resuming.")
