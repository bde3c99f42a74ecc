"""Finds everything mutable that can be reached from a module, and tells which references in it have changed."""

from __future__ import annotations

from collections import deque
from collections.abc import Container, Iterator
from dataclasses import replace
from itertools import chain
from types import MethodType
from typing import Any

from torch import Tensor, nn
from torch.nn.modules.batchnorm import _NormBase
from torchmetrics import Metric, MetricCollection

from lightning_fed._lightning import LightningModule
from lightning_fed.federation.clients.places import COLLECTIONS, CONTENTS, Link, Place
from lightning_fed.federation.clients.values import ABSENT, CONSTANTS, is_constant, is_leaf, is_stable_key
from lightning_fed.module_state.objects import MAX_DEPTH, attributes_of, has_own_attributes, is_ours, is_plain_object
from lightning_fed.module_state.references import References, contents_of
from lightning_fed.module_state.script_modules import stores_of
from lightning_fed.module_state.tensor_subclasses import is_sharded

# Attributes of torch and Lightning, and what an algorithm tells the client whose turn it is.
NOT_OWN = {*vars(LightningModule()), "_flat_weights", "_flat_weight_refs", "_hparams_initial", "client_context"}
LARGE = 4096  # entries of a collection, such as a vocabulary, that is not searched for nested values
BUFFERS = "_buffers"  # in the name of a buffer that a step has registered


class ObjectGraph:
    """The submodules, plain objects, collections, tensors, arrays and generators of a module at one moment.

    Metrics are left out, since they sum over clients. So are the Trainer's callbacks, and submodules with trainable
    parameters outside the rows.

    Args:
        module: the user's.
        parts: the ids of the submodules that are federated.
        in_rows: the ids of the tensors of which rows take care.
        known: the ids of the places that are per client already, and need no comparison.

    Attributes:
        paths: by id, the first path to each submodule, parameter, plain object and collection.
        references: the same, and the paths to opaque objects such as functions.
        nodes: all those objects, by path.
        leaves: each parameter, tensor, array and generator outside the rows, with a place that holds it.
        stores: the place of each collection, and for each attribute dictionary a pattern of its places, whose
            name is their prefix.
    """

    def __init__(
        self, module: nn.Module, parts: Container[int], in_rows: Container[int], known: Container[Any]
    ) -> None:
        self._in_rows, self._known = in_rows, known
        self.paths: dict[int, str] = {}
        self.references: dict[int, str] = {}
        self.nodes: dict[str, Any] = {}
        self.leaves: list[tuple[Place, Any]] = []
        self.stores: list[Place] = []
        self._aliases: dict[str, str] = {}  # the first path to an object, by each later one
        self._submodules: list[dict[str, Any]] = []
        self._queue: deque[tuple[Place, str, Any, int]] = deque()
        trainer = getattr(module, "_trainer", None)
        groups = [each.param_groups for each in getattr(trainer, "optimizers", ())]
        self._of_trainer = {*map(id, chain(getattr(trainer, "callbacks", ()), groups, *groups))}
        self._add_module("", module, parts, None)
        while self._queue:
            self._add(*self._queue.popleft())
        self.references |= self.paths
        self._are_plain = [*map(is_plain_store, self.stores)]
        self.remember()

    def _claim(self, path: str, value: Any) -> bool:
        """Register an object; False if it was found before."""
        if id(value) in self.paths:
            return False
        self.paths[id(value)], self.nodes[path] = path, value
        return True

    def _add_module(self, path: str, module: nn.Module, parts: Container[int] | None, link: Link | None) -> None:
        """Add a module and its submodules. ``parts`` is None below a module that is no submodule of the user's."""
        is_new = parts is not None and id(module) not in parts
        is_probe = is_new and any(parameter.requires_grad for parameter in module.parameters())
        if is_probe or isinstance(module, (Metric, MetricCollection)):
            for name, value in (*module.named_modules(prefix=path), *module.named_parameters(prefix=path)):
                self._claim(name, value)
            return
        if not self._claim(path, module):
            return
        self._add_store(Place(path, vars(module), "", module, link), 0)
        for store in stores_of(module)[:2]:
            pattern = Place(path, store, "", module, link, store is module._parameters, is_registered=True)
            outside = [key for key, value in store.items() if self._is_outside_rows(pattern, value)]
            if outside or not (pattern.is_frozen or type(module).__module__.startswith("torch.")):
                self.stores.append(pattern)
            for key, value in store.items():
                is_first = not pattern.is_frozen or (value is not None and self._claim(name_in(path, key), value))
                if key in outside and value is not None and is_first:
                    self._add_leaf(place_in(pattern, key), value)
        if module._modules:
            self._submodules.append(module._modules)
        for key, child in module._modules.items():
            if child is not None:
                place = Place(name_in(path, key), module._modules, key, module, link)
                self._add_module(place.name, child, parts, Link(place, child))

    def _is_outside_rows(self, pattern: Place, value: Tensor | None) -> bool:
        is_missing = value is None and (pattern.is_frozen or isinstance(pattern.owner, _NormBase))  # for good
        return id(value) not in self._in_rows and not is_missing and not is_sharded(value)

    def _add_store(self, pattern: Place, depth: int) -> None:
        self.stores.append(pattern)
        for key in sorted(keys_of(pattern, pattern.store)):
            if type(value := pattern.store[key]) not in CONSTANTS:
                place = place_in(pattern, key)
                self._queue += [(place, path, child, depth + 1) for path, child in place.children(value)]

    def _add_leaf(self, place: Place, value: Any) -> None:
        if place.id not in self._known and id(value) not in self._in_rows and not is_sharded(value):
            self.leaves.append((place, value))

    def _add(self, holder: Place, path: str, value: Any, depth: int) -> None:
        if is_leaf(value):
            self._add_leaf(holder, value)
        elif id(value) in self.paths:
            self._aliases[path] = self.paths[id(value)]
        elif depth > MAX_DEPTH:
            return
        elif id(value) in self._of_trainer and not isinstance(value, nn.Module):
            self._claim(path, value)
        elif isinstance(value, nn.Module):
            self._add_module(path, value, None, Link(holder, value))
        elif isinstance(value, nn.Parameter):
            if self._claim(path, value) and holder.stored is value:
                self._add_leaf(replace(holder, is_frozen=True), value)
        elif is_ours(type(value)) or not (isinstance(value, COLLECTIONS) or is_plain_object(value)):
            if not is_constant(value):
                self.references.setdefault(id(value), path)
                self.nodes[path] = value
        elif isinstance(value, COLLECTIONS):
            self._claim(path, value)
            self._add_collection(Place(path + CONTENTS, value, None, holder.owner, Link(holder, value)), depth)
        else:
            self._claim(path, value)
            self._add_store(Place(path, attributes_of(value), "", value, Link(holder, value)), depth)

    def _add_collection(self, place: Place, depth: int) -> None:
        collection = place.store
        entries = dict.values(collection) if isinstance(collection, dict) else collection
        if len(collection) <= LARGE or is_leaf(next(iter(entries))):
            self._queue += [(place, path, child, depth + 1) for path, child in place.children(collection)]
        if place.id not in self._known:
            self.stores.append(place)
        if isinstance(collection, dict) and has_own_attributes(collection):
            self._add_store(Place(self.paths[id(collection)], vars(collection), "", collection, place.link), depth)

    def has_room_for_tensors(self) -> bool:
        """Whether there are parameters or buffers outside the rows, or tensors or empty places in a plain object."""
        if any(place.is_registered or place.in_plain_object for place, _ in self.leaves):
            return True
        for pattern in (place for place in self.stores if place.key is not None):
            for value in pattern.store.values() if pattern.is_registered or pattern.in_plain_object else ():
                is_empty = value is None or (isinstance(value, (*COLLECTIONS, tuple)) and not value)
                if is_empty and (pattern.in_plain_object or self._is_outside_rows(pattern, value)):
                    return True
        return False

    def locate(self, name: str) -> Place | None:
        """The place with a name from a checkpoint, if its object or collection exists."""
        if name.endswith(CONTENTS):
            first = self._first_path(name.removesuffix(CONTENTS)) + CONTENTS
            return next((replace(place, name=name) for place in self.stores if place.name == first), None)
        prefix, _, key = name.rpartition(".")
        is_buffer = prefix.rpartition(".")[2] == BUFFERS
        prefix = self._first_path(prefix.rpartition(".")[0] if is_buffer else prefix)
        patterns = [place for place in self.stores if place.name == prefix and place.key is not None]
        for pattern in reversed(patterns):
            if key in pattern.store or (is_buffer and pattern.is_registered) or not pattern.is_registered:
                is_frozen = isinstance(pattern.store.get(key), nn.Parameter)
                return replace(pattern, name=name, key=key, is_frozen=is_frozen)
        return None

    def _first_path(self, path: str) -> str:
        first = ""
        for key in path.split("."):
            first = self._aliases.get(name_in(first, key), name_in(first, key))
        return first

    def remember(self) -> None:
        """Take the present references as the baseline."""
        self.baseline = References()
        for place, is_plain in zip(self.stores, self._are_plain):
            if is_plain:
                self.baseline.add_plain(place.store, contents_of(place.store))
            else:
                self.baseline.add(place.store)
        for store in self._submodules:
            self.baseline.add(store)

    def has_other_submodules(self) -> bool:
        return not {id(store) for store, _ in self.baseline.changed()}.isdisjoint(map(id, self._submodules))

    def changes(self) -> Iterator[tuple[Place, Any]]:
        """The places that hold other objects than in the baseline, each with its value then."""
        changed = {id(store): before for store, before in self.baseline.changed()}
        for pattern in (place for place in self.stores if id(place.store) in changed):
            now, before = pattern.store, changed[id(pattern.store)]
            if pattern.key is None:
                yield pattern, before
                continue
            for key in sorted(keys_of(pattern, {**before, **now})):
                old, new = before.get(key, ABSENT), now.get(key, ABSENT)
                is_of_rows = pattern.is_registered and (id(old) in self._in_rows or id(new) in self._in_rows)
                if old is not new and not (is_of_rows or is_sharded(old) or is_sharded(new)):
                    place = place_in(pattern, key)
                    if pattern.is_registered and old is ABSENT:
                        place.name = name_in(pattern.name, f"{BUFFERS}.{key}")
                    yield place, old


def is_searched(value: Any) -> bool:
    """Whether a value may add something to the graph."""
    is_mutable = isinstance(value, (*COLLECTIONS, tuple, MethodType, nn.Module, Tensor)) or is_leaf(value)
    return (is_mutable or is_plain_object(value)) and not is_ours(type(value))


def is_plain_store(place: Place) -> bool:
    """Whether it is compared by value, for speed: a large collection, or a torch layer's constant attributes."""
    if place.key is None:
        return len(place.store) > LARGE
    is_layer = type(place.owner).__module__.startswith("torch.") and place.store is vars(place.owner)
    return is_layer and all(is_stable_key(place.store[key]) for key in keys_of(place, place.store))


def keys_of(pattern: Place, store: Any) -> set[str]:
    return {*store} if pattern.in_plain_object or pattern.is_registered else {*store} - NOT_OWN


def place_in(pattern: Place, key: str) -> Place:
    name = name_in(pattern.name, key)
    return Place(name, pattern.store, key, pattern.owner, pattern.link, pattern.is_frozen, pattern.is_registered)


def name_in(prefix: str, key: str) -> str:
    return f"{prefix}.{key}" if prefix else key
