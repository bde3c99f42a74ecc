"""The places of the numbers and flags in a Trainer's callbacks, under names that checkpoints can refer to."""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Iterator
from typing import Any

from torch import Tensor

from lightning_fed.federation.clients.object_graph import place_in
from lightning_fed.federation.clients.places import Place
from lightning_fed.federation.clients.values import ABSENT, SHORT, is_constant, is_leaf, is_object
from lightning_fed.module_state.objects import attributes_of, is_ours

PREFIX = "callback "  # of a place's name; no attribute of a module begins like this
INITIAL = "initial value of "  # begins the checkpoint entry for the clients that have not trained yet
DEPTH = 3  # of the dictionaries and plain objects that are searched in a callback


def named_callbacks(trainer: Any) -> Iterator[tuple[str, Any]]:
    """The callbacks other than this package's, which keep their per-client state themselves."""
    counts = Counter[str]()
    for callback in getattr(trainer, "callbacks", ()):
        if not is_ours(kind := type(callback)):
            counts[kind.__name__] += 1
            yield PREFIX + kind.__name__ + (f"#{n}" if (n := counts[kind.__name__]) > 1 else ""), callback


def stores_in(name: str, owner: Any, skipped: Container[int] = (), depth: int = 0) -> Iterator[Place]:
    """A pattern of the places in a callback, and in each of its short dictionaries and plain objects."""
    store = owner if isinstance(owner, dict) else attributes_of(owner)
    yield Place(name, store, "", owner, None)
    for key, inner in [*store.items()] if depth < DEPTH else ():
        if id(inner) not in skipped and (len(inner) <= SHORT if isinstance(inner, dict) else is_object(inner)):
            yield from stores_in(f"{name}.{key}", inner, skipped, depth + 1)


def numbers_in(pattern: Place) -> dict[str, Any]:
    """The constants and single-element tensors of a store, by key."""
    return {key: value for key, value in pattern.store.items() if isinstance(key, str) and is_scalar(value)}


def is_scalar(value: Any) -> bool:
    return is_constant(value) or (isinstance(value, Tensor) and is_leaf(value) and value.numel() == 1)


def default_of(place: Place) -> Any:
    """What a place holds before its first assignment: a number of its class, as in ``class Decay: seen = 0``."""
    default = getattr(type(place.owner), place.key or "", ABSENT)
    return default if is_scalar(default) else ABSENT


def locate(name: str, trainer: Any) -> Place | None:
    """The place with a name from a checkpoint, if the Trainer has that callback."""
    patterns = [pattern for named in named_callbacks(trainer) for pattern in stores_in(*named)]
    owners = [pattern for pattern in patterns if name.startswith(f"{pattern.name}.")]
    pattern = max(owners, key=lambda pattern: len(pattern.name), default=None)
    return pattern and place_in(pattern, name.removeprefix(f"{pattern.name}."))
