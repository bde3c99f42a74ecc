"""The places of the numbers and flags in a Trainer's callbacks and optimizers, with names for checkpoints."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Container, Iterator, MutableMapping
from typing import Any

import numpy as np
from torch import Tensor
from torch.optim.lr_scheduler import LRScheduler

from lightning_fed.federation.clients.object_graph import place_in
from lightning_fed.federation.clients.places import Link, Place
from lightning_fed.federation.clients.values import ABSENT, SHORT, is_constant, is_leaf, is_object
from lightning_fed.module_state.objects import attributes_of, is_ours

PREFIX = "callback "  # of a place's name; no attribute of a module begins like this
OUTSIDE = PREFIX, "optimizer "
INITIAL = "initial value of "  # begins the checkpoint entry for the clients that have not trained yet
DEPTH = 4  # of the collections and objects that are searched in a callback


def named_callbacks(trainer: Any) -> Iterator[tuple[str, Any]]:
    """The callbacks other than this package's, which keep their per-client state themselves."""
    counts = Counter[str]()
    for callback in getattr(trainer, "callbacks", ()):
        if not is_ours(kind := type(callback)):
            counts[kind.__name__] += 1
            yield PREFIX + kind.__name__ + (f"#{n}" if (n := counts[kind.__name__]) > 1 else ""), callback


def named_optimizers(trainer: Any) -> Iterator[tuple[str, Any]]:
    """The optimizers, and the wrappers that ``self.optimizers()`` returns."""
    for number, wrapper in enumerate(trainer.strategy._lightning_optimizers if trainer else ()):
        yield from ((f"optimizer {number}", wrapper.optimizer), (f"optimizer wrapper {number}", wrapper))


class Items(MutableMapping[str, Any]):
    """A live view of a list's entries by position. It never changes the length."""

    def __init__(self, entries: list[Any]) -> None:
        self._entries = entries

    def __getitem__(self, key: str) -> Any:
        if key not in [*self]:
            raise KeyError(key)
        return self._entries[int(key)]

    def __setitem__(self, key: str, value: Any) -> None:
        if key in self:
            self._entries[int(key)] = value

    def __delitem__(self, key: str) -> None:
        pass

    def __iter__(self) -> Iterator[str]:
        return map(str, range(len(self)))

    def __len__(self) -> int:
        return len(self._entries)


def stores_in(
    name: str, owner: Any, skipped: Container[int] = (), link: Link | None = None, depth: int = 0
) -> Iterator[Place]:
    """A pattern of the places in a callback, and in its schedulers, plain objects, and short dictionaries and lists."""
    store = owner if isinstance(owner, dict) else Items(owner) if isinstance(owner, list) else attributes_of(owner)
    yield (pattern := Place(name, store, "", owner, link))
    for key, inner in [*store.items()] if depth < DEPTH else ():
        is_short = isinstance(inner, (dict, list)) and len(inner) <= SHORT
        if id(inner) not in skipped and (is_short or isinstance(inner, LRScheduler) or is_object(inner)):
            yield from stores_in(f"{name}.{key}", inner, skipped, Link(place_in(pattern, key), inner), depth + 1)


def numbers_in(pattern: Place) -> dict[str, Any]:
    """The constants, and the small tensors and arrays, of a store, by key."""
    return {key: value for key, value in pattern.store.items() if isinstance(key, str) and is_small(value)}


def is_small(value: Any) -> bool:
    is_array = isinstance(value, (Tensor, np.ndarray)) and is_leaf(value)
    return is_constant(value) or (is_array and math.prod(value.shape) <= SHORT)


def default_of(place: Place) -> Any:
    """What a place holds before its first assignment: a number of its class, as in ``class Decay: seen = 0``."""
    default = getattr(type(place.owner), place.key or "", ABSENT)
    return default if is_small(default) else ABSENT


def locate(name: str, trainer: Any) -> Place | None:
    """The place with a name from a checkpoint, if its callback and the object that holds it exist."""
    of_optimizers = [Place(prefix, vars(owner), "", owner, None) for prefix, owner in named_optimizers(trainer)]
    for pattern in (*of_optimizers, *(pattern for named in named_callbacks(trainer) for pattern in stores_in(*named))):
        key = name.removeprefix(f"{pattern.name}.")
        if key != name and ("." not in key or key in pattern.store):
            return place_in(pattern, key)
    return None
