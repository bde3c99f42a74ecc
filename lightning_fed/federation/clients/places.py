"""Where a module keeps a value that can be swapped between clients."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from types import MethodType
from typing import Any, NamedTuple

from torch import nn

from lightning_fed.federation.clients.values import ABSENT, CONSTANTS, marks_of, paths_in, refill
from lightning_fed.module_state.objects import Slots
from lightning_fed.module_state.references import contents_of

COLLECTIONS = (dict, list, deque, set)
CONTENTS = "[]"  # ends the name of a collection's contents, to tell it from the attribute that holds the collection


class Link(NamedTuple):
    """A place, and a mutable object that it holds."""

    place: Place
    child: Any


@dataclass(eq=False, slots=True)
class Place:
    """One attribute of a module or a plain object, or the contents of a collection.

    Objects and collections keep their identity, so all references to them stay valid.

    Attributes:
        name: the dotted path, for messages and checkpoints.
        store: an attribute dictionary, a module's ``_parameters`` or ``_buffers``, or the collection.
        key: in the store; None for the contents of a collection.
        owner: the module or plain object to which the store belongs, or which holds the collection.
        link: how the object or collection was reached; None for the root module.
        is_frozen: a parameter, which stays the same object: only its ``data`` are a client's.
        is_registered: a parameter or a buffer, which ``Module.to`` moves.
    """

    name: str
    store: Any
    key: str | None
    owner: Any
    link: Link | None
    is_frozen: bool = False
    is_registered: bool = False

    @property
    def id(self) -> tuple[int, str | None]:
        """Does not depend on the path by which the place was found."""
        return id(self.owner if isinstance(self.store, Slots) else self.store), self.key

    @property
    def in_plain_object(self) -> bool:
        return not isinstance(self.owner, nn.Module)

    @property
    def is_in_state_dict(self) -> bool:
        return self.is_frozen or (self.is_registered and self.key not in self.owner._non_persistent_buffers_set)

    @property
    def stored(self) -> Any:
        """The object itself, also of a parameter or a collection."""
        return self.store if self.key is None else self.store.get(self.key, ABSENT)

    def get(self) -> Any:
        if self.key is None:
            return contents_of(self.store)
        return self.store[self.key].detach() if self.is_frozen else self.store.get(self.key, ABSENT)

    def put(self, value: Any) -> None:
        if self.key is None:
            refill(self.store, value)
        elif self.is_frozen:
            self.store[self.key].data = value
        elif value is ABSENT:
            self.store.pop(self.key, None)
        else:
            self.store[self.key] = value

    def children(self, value: Any) -> Iterator[tuple[str, Any]]:
        """The mutable objects directly in a value of this place, with their paths."""
        if self.key is not None:
            return unwrapped(self.name, value)
        return mutable_entries(self.name.removesuffix(CONTENTS), value)


def is_derived_weight(owner: object, key: str | None) -> bool:
    """Whether a hook computes this attribute from parameters, as in pruning and weight or spectral normalization."""
    return any(hasattr(owner, f"{key}_{suffix}") for suffix in ("orig", "g"))


def buffer_marks(place: Place) -> list[tuple[int, ...]]:
    """Numbers that differ once a buffer of the place's own layer has been replaced or written."""
    return marks_of([*getattr(place.owner, "_buffers", {}).values()])


def detached_places(places: Iterable[Place], hidden: Mapping[Any, Any]) -> list[str]:
    """The names of those that can no longer be reached as they were found.

    Args:
        places: to check.
        hidden: by the id of a place, the value to use instead of its present one.
    """
    held: dict[Any, set[int]] = {}

    def is_attached(link: Link | None) -> bool:
        if link is None:
            return True
        place = link.place
        if place.id not in held:
            held[place.id] = {id(child) for _, child in place.children(hidden.get(place.id, place.stored))}
        return id(link.child) in held[place.id] and is_attached(place.link)

    # Pruning moves a parameter to another name.
    return [each.name for each in places if not is_attached(each.link) or (each.is_frozen and each.stored is ABSENT)]


def unwrapped(path: str, value: Any) -> Iterator[tuple[str, Any]]:
    """The value itself, or the entries of a tuple; of a bound method also its object."""
    if isinstance(value, tuple):
        yield from mutable_entries(path, value)
    elif isinstance(value, MethodType):
        yield path, value
        yield f"{path}.__self__", value.__self__
    elif type(value) not in CONSTANTS:
        yield path, value


def mutable_entries(path: str, container: Any) -> Iterator[tuple[str, Any]]:
    keys, values = (container, dict.values(container)) if isinstance(container, dict) else (None, container)
    if not CONSTANTS.issuperset(map(type, values)):
        for name, value in zip(paths_in(path, range(len(values)) if keys is None else [*keys]), [*values]):
            yield from unwrapped(name, value)
