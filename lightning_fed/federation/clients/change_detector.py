"""Finds what a client's turn has changed in a module outside the rows."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import cached_property, partial
from types import FunctionType, MethodType
from typing import Any

import numpy as np
from torch import Tensor, nn

from lightning_fed._lightning.patches import ACTIVE
from lightning_fed.federation.clients.leaf_watcher import LeafWatcher
from lightning_fed.federation.clients.object_graph import ObjectGraph, is_searched
from lightning_fed.federation.clients.places import CONTENTS, Place
from lightning_fed.federation.clients.shared_memory import warn_of_parted_views
from lightning_fed.federation.clients.values import copied, equal, inner_of, is_constant, is_data, is_leaf
from lightning_fed.module_state.installed_hooks import are_handles


class ChangeDetector:
    """Compares a module with a baseline: its references in an :class:`ObjectGraph`, its values in a leaf watcher.

    Args:
        module: the user's.
        in_rows: its tensors that are in rows.
        width: numbers in a row.
        shared: submodules whose state is common to all clients.
        known: by name, the places that are per client already.
        before_scan: updates ``known``.

    Attributes:
        common: by id, the paths of the module's own objects, which clients' values only refer to.
        is_stale: ``known`` has changed since the last scan.
        creations: a ``SharedCreations``, once a turn has created something that clients cannot own.
    """

    creations: Any = None

    def __init__(
        self,
        module: nn.Module,
        in_rows: Iterable[Tensor],
        width: int,
        shared: Iterable[nn.Module],
        known: Mapping[str, Place],
        before_scan: Callable[[], None],
    ) -> None:
        self._module, self._known, self._before_scan = module, known, before_scan
        self.in_rows, shared_ids = [*in_rows], {*map(id, shared)}
        self._parts = [part for part in module.modules() if id(part) not in shared_ids]
        self._frozen_children, row_ids = [*frozen_children(module)], {*map(id, self.in_rows)}
        self._children = [(parent, *child) for parent in self._parts for child in parent.named_children()]
        weights = ((part, *each) for part in self._parts for each in part.named_parameters(recurse=False))
        self._weights = [each for each in weights if id(each[2]) in row_ids]
        self.leaves = LeafWatcher(module, self.in_rows, width)
        self.common: dict[int, str] = {}
        self.scan()

    def __getstate__(self) -> dict[str, Any]:
        """A copy searches again, because the graph holds ids and the engine's patches of the module."""
        state = {name: value for name, value in vars(self).items() if name != "graph"}
        return state | {"is_stale": True, "creations": None}

    @cached_property
    def graph(self) -> ObjectGraph:
        known = {place.id for place in self._known.values()}
        return ObjectGraph(self._module, {*map(id, self._parts)}, {*map(id, self.in_rows)}, known)

    def scan(self) -> None:
        """Search the module, which must hold the values that all clients start with."""
        self._before_scan()
        if "graph" in vars(self) and vars(self).pop("graph").has_other_submodules():
            from lightning_fed.federation.clients.rebuilt_layers import follow_rebuilt

            follow_rebuilt(self._module, self.common, self._parts)
        self._modules = {id(part): part for part in self._module.modules()}
        self.common.clear()
        self.common.update(self.graph.paths)
        self.leaves.follow(self.graph.leaves)
        self.is_stale = False

    def refresh(self, thorough: bool) -> None:
        """Take the module as the baseline. It is searched again unless only constants or opaque objects changed."""
        if self.is_stale or not self.graph.baseline.is_unchanged():
            values = [value for place, old in self.graph.changes() for value in (old, place.stored)]
            if self.is_stale or self.graph.has_other_submodules() or any(map(is_searched, values)):
                self.scan()
            else:
                self.graph.remember()
        self.leaves.refresh(thorough)

    def adopt_copies(self) -> None:
        """Turn replacements of frozen submodules, and of parameters during training, into writes to the originals."""
        for parent, name, original in self._frozen_children:
            if parent._modules.get(name) is not original:
                from lightning_fed.federation.clients.frozen_copies import adopt_copy

                adopt_copy(parent, name, original, self._modules.keys())
        trainer = getattr(self._module, "_trainer", None)
        for owner, name, weight in self._weights if trainer and trainer.training else ():
            if (present := owner._parameters.get(name)) is not weight and type(present) is nn.Parameter:
                from lightning_fed.federation.clients.frozen_copies import adopt_assigned

                adopt_assigned(owner, name, weight, self._module)

    def adopt_snapshots(self, *, for_good: bool) -> None:
        """The same for trainable copies from an epoch hook; unless ``for_good``, the original only takes the values."""
        for parent, name, original in self._children:
            new = parent._modules.get(name)
            if new is not original and new is not None:
                from lightning_fed.federation.clients.frozen_copies import adopt_snapshot, is_never_trained

                if is_never_trained(new, self._module):
                    adopt_snapshot(parent, name, original, {*map(id, self._parts)}, for_good)
        for owner, name, weight in self._weights:
            if (present := owner._parameters.get(name)) is not weight and present is not None:
                from lightning_fed.federation.clients.frozen_copies import adopt_parameter

                adopt_parameter(owner, name, weight, self._module, for_good)

    def new_state(self, thorough: bool, had_turn: bool) -> Iterator[tuple[Place, Any, Any]]:
        """The places that become per client, each with the object that it held and a copy of its earlier value.

        The caller puts that copy back. Outside a turn, only parameters and buffers count.

        Raises:
            ValueError: if frozen parameters have changed that are too many to keep for each client, or a submodule
                was replaced.
        """
        written = self.leaves.changed(thorough) if self.leaves.watches else []
        if not written and (not (had_turn or self.leaves.watches) or self.graph.baseline.is_unchanged()):
            return
        changes, created = [*self.graph.changes()], dict[str, Any]()
        if had_turn and self.graph.has_other_submodules():
            from lightning_fed.federation.clients.rebuilt_layers import check_rebuilt, follow_rebuilt, is_flag_of
            from lightning_fed.federation.clients.shared_creations import added_layers

            rebuilt = follow_rebuilt(self._module, self.common, self._parts)
            check_rebuilt(self._module, self._parts, self._modules, rebuilt)
            created = added_layers(self._module, self._modules, rebuilt)
            changes = [(place, old) for place, old in changes if not is_flag_of(place, rebuilt)]
        viewed = [each for each in written if type(each.value) in (Tensor, np.ndarray)]
        warn_of_parted_views((watch.places[0].name, watch.value) for watch in viewed)
        olds = {place.id: old for place, old in changes}
        found = [place for place, old in changes if self._is_state(place, old)]
        found[:0] = [place for place, _ in changes if wraps_layer(place)]  # else clients wrap each other's wrappers
        shared = [(place, old) for place, old in changes if had_turn and place not in found and not place.is_frozen]
        created |= {place.name.removesuffix(CONTENTS): new_in(place, old) for place, old in shared}
        if created:
            from lightning_fed.federation.clients.shared_creations import SharedCreations

            self.creations = self.creations or SharedCreations(self._module)
            self.creations.add(created, self.common, found)
            self.creations.add_replacements(shared, self.common)
        baselines = {key: watch.baseline for key, watch in self.leaves.watches.items() if watch.has_copy}
        for place in (*found, *(place for watch in written for place in watch.places)):
            old = olds.get(place.id, place.get() if place.key is None else place.stored)
            olds[place.id] = old  # its id must stay taken while it is in the memo
            if place.is_frozen and id(old) not in baselines:
                raise ValueError(
                    f"{place.name!r} has requires_grad=False, but a training step has changed it, and there are too "
                    "many frozen parameters to keep a copy per client. Register it as a buffer, or make it trainable."
                )
            if (had_turn or place.is_registered) and place.name not in self._known:
                yield place, old, copied(old, baselines, self.common)
        self.refresh(thorough)

    def _is_state(self, place: Place, old: Any) -> bool:
        """Whether a place that holds other objects than before becomes per client."""
        new = place.stored
        if place.is_frozen:
            return id(old) in self.leaves.watches and isinstance(new, Tensor) and not equal(old.detach(), new.detach())
        if are_handles(new):  # until the joint step ends; see `shared_guards.py`
            return not are_handles(old)
        if place.key is None:
            return is_data(new_in(place, old), self.common)
        is_same = (is_constant(new) or is_leaf(new) or isinstance(new, tuple)) and equal(old, new)
        return not is_same and is_data(old, self.common) and is_data(new, self.common)


def frozen_children(parent: nn.Module) -> Iterator[tuple[nn.Module, str, nn.Module]]:
    """The outermost submodules whose parameters are all frozen, each after its parent and name."""
    for name, child in parent.named_children():
        if {parameter.requires_grad for parameter in child.parameters()} == {False}:
            yield parent, name, child
        else:
            yield from frozen_children(child)


def new_in(place: Place, old: Any) -> Any:
    """The value of an attribute, or the new entries of a collection."""
    if place.key is not None:
        return place.stored
    known = {*map(id, inner_of(old))}
    return [inner for inner in inner_of(place.get()) if id(inner) not in known]


def wraps_layer(place: Place) -> bool:
    """Whether user code has replaced a method there, such as a layer's ``forward``."""
    is_function = isinstance(place.stored, (FunctionType, MethodType, partial))
    is_method = isinstance(getattr(type(place.owner), place.key or "", None), FunctionType)
    return is_method and is_function and (id(place.owner), place.key) not in ACTIVE
