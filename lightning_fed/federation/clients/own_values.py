"""The state of a module outside its rows: whatever a client's step changes is that client's from then on.

Nobody declares a momentum teacher, a recurrent state or a schedule's counter. So everything that can be reached from
the module is compared before and after each turn. What has changed is kept with the client, and the other clients go on
from what was there before.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Container, Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.federation.clients.frozen_copies import adopt_copy, frozen_children
from lightning_fed.federation.clients.leaf_watcher import LeafWatcher
from lightning_fed.federation.clients.object_graph import LARGE, ObjectGraph, is_searched
from lightning_fed.federation.clients.placement import host_mask, moved, placed
from lightning_fed.federation.clients.places import CONTENTS, Place, detached_places
from lightning_fed.federation.clients.plain_form import from_plain, to_plain
from lightning_fed.federation.clients.results import Results
from lightning_fed.federation.clients.united_values import Union, as_numbers, counters_in
from lightning_fed.federation.clients.values import (
    ABSENT,
    atoms_of,
    copied,
    detached,
    entries_of,
    equal,
    inner_of,
    is_buffer,
    is_constant,
    is_leaf,
)
from lightning_fed.module_state.snapshot import LARGE_BYTES


class MissingObject(Exception):
    """A saved value refers to an object that the module does not have yet."""


class OwnValues:
    """The values of a module that are in no row, and what each client has made of them.

    While no client is bound, the module has what all have begun with, or what stands for all of them.

    Args:
        module: the user's.
        in_rows: its tensors of which rows take care.
        width: numbers in a row.
        shared: submodules whose state is common to all clients.

    Attributes:
        places: those that are per client, by name.
        may_change: whether the module had tensors in no row, or room for them in a plain object, from the start.
        looks: in this joint step, also compare large tensors to which no write was recorded.
        keeps: turns may change clients. Else the module is looked at, and nothing remains of it.
    """

    def __init__(
        self, module: nn.Module, in_rows: Iterable[Tensor], width: int, *, shared: Iterable[nn.Module] = ()
    ) -> None:
        self._module, self._modules = module, {id(part) for part in module.modules()}
        self._parts, self._in_rows = self._modules - {*map(id, shared)}, {*map(id, in_rows)}
        self._frozen_children = [*frozen_children(module)]
        self._leaves = LeafWatcher([each for each in module.parameters() if id(each) not in self._in_rows], width)
        self.places: dict[str, Place] = {}
        self._begin: dict[str, Any] = {}
        self._of: dict[int, dict[str, Any]] = {}
        self._of_all: dict[str, Any] = {}  # what stands for the values of all clients
        self._numbers: dict[str, list[float]] = {}  # those of all ranks by path, when that was found out
        self._results = Results()
        self._shown: dict[str, Any] = {}  # a copy of what hooks see in each place, to find what they write
        self._counters: set[str] = set()  # paths of dictionary entries that steps have created and counted in
        self._pending: dict[int, tuple[dict[str, Any], dict[str, Any], torch.device]] = {}  # restored, without a place
        self._client: int | None = None
        self._is_training = self._is_in_step = self._has_turn = self._is_due = self.looks = False
        self.keeps = True
        self._scan()
        self.may_change = self._graph.has_room_for_tensors()

    def _scan(self) -> None:
        """Search the module, which must hold what all clients begin with."""
        self._graph = ObjectGraph(self._module, self._parts, self._in_rows, {each.id for each in self.places.values()})
        self._modules = {id(part) for part in self._module.modules()}
        self._results.common = self._graph.paths
        self._union = Union(self._graph.paths, self._results)
        self._leaves.follow(self._graph.leaves)
        self._is_stale = False

    def _copied(self, value: Any, memo: dict[int, Any] | None = None) -> Any:
        return copied(value, memo, self._graph.paths)

    def begin_step(self, looks: bool) -> None:
        """A joint step begins; see :attr:`looks`."""
        self.begin_epoch()  # Lightning skips that hook when it resumes within an epoch
        self.looks, self._is_training, self._is_in_step, self._is_due = looks, True, True, True

    # ------------------------------------------------------------------------------------------------ a client's turn

    def begin_turn(self, client: int) -> None:
        """A client's code is about to run. Call it before :meth:`bind`, and also if the client is bound already."""
        if not self._is_in_step:
            self._is_training = self._is_in_step = self._is_due = True
        if client == self._client and self._is_due:
            self.put_away()
            self.bind(client)

    def bind(self, client: int) -> None:
        """Let the module have what this client has made of it."""
        self._hide()
        if self._is_due and self._is_in_step:
            self._remember()
        self._client, self._has_turn = client, self._is_in_step and self.keeps
        own = self._of.get(client, {})
        memo: dict[int, Any] = {}
        for name, place in self.places.items():
            is_usable = name in own and (self.keeps or (place.key is None and name in self._results))
            place.put(own[name] if is_usable else self._copied(own.get(name, self._begin[name]), memo))
            if self._has_turn and not place.is_registered:
                self._results.begin_turn(name, place.stored)

    def adopt_copies(self) -> None:
        """Turn the bound client's replacements of frozen submodules into writes to the originals."""
        for parent, name, original in self._frozen_children:
            if parent._modules.get(name) is not original:
                adopt_copy(parent, name, original, self._modules)

    def put_away(self) -> None:
        """Keep what is the bound client's own, and find out whether there is more of it than was known."""
        self._hide()
        client, had_turn = self._client, self._has_turn
        if self.places:
            self._keep()
            self._put(self._begin)
        self._client, self._has_turn = None, False
        self._is_due |= not self.keeps
        if self.keeps and self._is_training and client is not None:
            self._find(client, had_turn)

    def end_step(self) -> None:
        """From now until the next turn, callbacks see the gathered results, and what they change is everybody's."""
        self._is_in_step = False
        if (client := self._client) is not None and self._has_turn:
            self.put_away()
            self._client = client
            self._put(self._of.get(client, {}))
        for name, place in self.places.items():
            if place.key is None and name not in self._shown:
                if name in self._results:
                    self._results.fill(name, place.store)
                self._shown[name] = place.get()

    def _keep(self) -> None:
        if self.keeps and self._client is not None:
            own = self._of.setdefault(self._client, {})
            for name, place in self.places.items():
                own[name] = self._take(place, own.get(name))

    def _take(self, place: Place, earlier: Any) -> Any:
        """The bound client's value, whose new results are gathered."""
        value, is_contents = place.get(), place.key is None
        if self._has_turn and not place.is_registered:
            initial = self._begin[place.name] if is_contents and not place.in_plain_object else None
            self._results.end_turn(place.name, place.stored, initial)
        if is_contents and type(value) is dict:
            self._counters.update(counters_in(place.name, place.store, earlier or {}))
        return value if is_contents else detached(value)

    def _put(self, values: dict[str, Any]) -> None:
        for name, value in values.items():
            self.places[name].put(value)

    @property
    def clients(self) -> list[int]:
        """The clients whose values this rank holds."""
        return sorted(self._of)

    def forget(self, client: int) -> None:
        """A restarted client begins with what all have begun with."""
        self._of.pop(client, None)
        self._pending.pop(client, None)

    # ------------------------------------------------------------------------------------------------------ comparing

    def _remember(self) -> None:
        """Take the module as it is before anybody's turn for the baseline."""
        self._is_due = False
        if self._is_stale or not self._graph.baseline.is_unchanged():
            self._follow([*self._graph.changes()])
        self._leaves.refresh(self.looks)

    def _follow(self, changes: list[tuple[Place, Any]]) -> None:
        """Accept changed references, and search the module again unless they are all constants or opaque."""
        values = [value for place, old in changes for value in (old, place.stored)]
        if self._is_stale or self._graph.has_other_submodules() or any(map(is_searched, values)):
            self._drop_replaced()
            self._scan()
        else:
            self._graph.remember()

    def _find(self, client: int, had_turn: bool) -> None:
        """Make what has changed the client's own. After its turn, that holds only for parameters and buffers.

        Raises:
            ValueError: if frozen parameters have changed that are too many to keep for each client, or a whole module
                was put in the place of another.
        """
        written = self._leaves.changed(self.looks) if self._leaves.watches else []
        if not written and (not (had_turn or self._leaves.watches) or self._graph.baseline.is_unchanged()):
            return
        if had_turn and self._graph.has_other_submodules() and {*map(id, self._module.modules())} != self._modules:
            raise ValueError(
                f"A training step of {type(self._module).__name__} replaced a submodule, so the clients of a rank "
                "would share the new one. Copy its weights into the existing submodule with load_state_dict."
            )
        changes = [*self._graph.changes()]
        olds = {place.id: old for place, old in changes}
        found = [place for place, old in changes if self._is_state(place, old)]
        baselines = {key: watch.baseline for key, watch in self._leaves.watches.items() if watch.has_copy}
        for place in (*found, *(place for watch in written for place in watch.places)):
            old = olds.get(place.id, place.get() if place.key is None else place.stored)
            olds[place.id] = old  # its id must stay taken while it is in the memo
            if place.is_frozen and id(old) not in baselines:
                raise ValueError(
                    f"{place.name!r} has requires_grad=False, but a training step has changed it, and there are too "
                    "many frozen parameters to keep a copy per client. Register it as a buffer, or make it trainable."
                )
            if (had_turn or place.is_registered) and place.name not in self.places:
                self._add(place, self._copied(old, baselines))
                self._results.begin_turn(place.name, old, place.stored if place.key is None else old)
                self._has_turn = had_turn
                self._of.setdefault(client, {})[place.name] = self._take(place, None)
                self._has_turn = False
                place.put(self._begin[place.name])
        self._follow(changes)
        self._leaves.refresh(self.looks)

    def _add(self, place: Place, begin: Any) -> None:
        self.places[place.name], self._begin[place.name], self._is_stale = place, begin, True

    def _is_state(self, place: Place, old: Any) -> bool:
        """Whether a place that holds other objects than before becomes per client."""
        new, common = place.stored, self._graph.paths
        if place.is_frozen:
            return id(old) in self._leaves.watches and isinstance(new, Tensor) and not equal(old.detach(), new.detach())
        if place.key is None:
            known = {*map(id, inner_of(old))}
            return is_data([inner for inner in inner_of(place.get()) if id(inner) not in known], common)
        is_same = (is_constant(new) or is_leaf(new) or isinstance(new, tuple)) and equal(old, new)
        return not is_same and is_data(old, common) and is_data(new, common)

    def _drop_replaced(self) -> None:
        """Forget the places in objects that hooks have replaced: all clients start again from the new ones."""
        begin = {place.id: self._begin[name] for name, place in self.places.items()}
        for name in detached_places(self.places.values(), begin):
            self._results.take(name, None)
            for values in (self.places, self._begin, self._of_all, self._shown, *self._of.values()):
                values.pop(name, None)
            self._is_stale = True

    def verify_tracking(self) -> None:
        """At the end of an epoch, check the values that were assumed to be unchanged; see :class:`LeafWatcher`."""
        self._leaves.verify()

    def stop_tracking(self) -> None:
        """The fit has ended, possibly with an exception."""
        self._is_training = self._is_in_step = False
        self._leaves.close()

    # -------------------------------------------------------------------------------------- the model of all clients

    def frozen(self) -> dict[str, tuple[Tensor, int]]:
        """Of each frozen parameter that changes: the sum over the clients of this rank, and how many they are."""
        own = {name: self._all_of(name) for name, place in self.places.items() if place.is_frozen}
        return {name: (torch.stack(values).sum(dim=0), len(values)) for name, values in own.items() if values}

    def _all_of(self, name: str) -> list[Any]:
        return [self._of[client][name] for client in sorted(self._of) if name in self._of[client]]

    def _combined(self) -> list[str]:
        """The places whose values are combined over clients: not those of an object like a replay buffer."""
        values = defaultdict[int, list[Any]](list)
        for name, place in self.places.items():
            if place.in_plain_object:
                values[id(place.owner)] += [*self._all_of(name)[:1], *entries_of(place.owner).values()]
        buffers = {key for key, attributes in values.items() if is_buffer(attributes)}
        for name in (name for name, place in self.places.items() if id(place.owner) in buffers):
            self._results.exclude(name)
        return [name for name, place in self.places.items() if not place.is_frozen and id(place.owner) not in buffers]

    def _numbers_in(self, name: str, value: Any) -> Iterator[tuple[str, Any, Any]]:
        place, begin = self.places[name], self._begin[name]
        begin = getattr(type(place.owner), place.key or "", ABSENT) if begin is ABSENT else begin
        return self._union.numbers_in(name, value, begin)

    def _all_numbers_in(self, name: str) -> Iterator[tuple[str, Any, Any]]:
        return (each for own in self._all_of(name) for each in self._numbers_in(name, own))

    def numbers(self) -> dict[str, list[float]]:
        """By path, the numbers that the clients of this rank have."""
        found = [each for name in self._combined() for each in self._all_numbers_in(name)]
        numbers = defaultdict[str, list[float]](list)
        for (path, _, _), number in zip(found, as_numbers([value for _, value, _ in found])):
            numbers[path].append(number)
        return dict(numbers)

    def unite(self, means: dict[str, Tensor], numbers: dict[str, list[float]]) -> None:
        """Find what stands for all clients, which is what the first one has, but for means and results.

        Args:
            means: of frozen parameters.
            numbers: the :meth:`numbers` of all ranks.
        """
        self._shown, self._numbers = {}, numbers
        combined = {*self._combined()}
        for name, place in self.places.items():
            values = self._all_of(name) or [self._begin[name]]
            if name in means:
                self._of_all[name] = means[name].to(place.get())
            else:
                united = self._union.of(name, values if name in combined else values[:1], numbers)
                self._of_all[name] = self._results.ordered(name, united)

    def show(self) -> None:
        """Let the module have what stands for all clients."""
        self.take_written()
        for name, place in self.places.items():
            if name in self._of_all or place.key is None:
                value = self._of_all.get(name, self._begin[name])
                place.put(self._with_results(name, value))
                self._shown[name] = self._with_results(name, value)

    def _with_results(self, name: str, value: Any) -> Any:
        return self._results.fill(name, self._union.of(name, [value], {}))

    def _hide(self) -> None:
        """Take what hooks have written, and give the module back the bound client's values, or the initial ones."""
        if self._shown:
            self.take_written()
            own = {} if self._client is None else self._of.get(self._client, {})
            self._put({name: own.get(name, self._begin[name]) for name in self._shown})
            self._shown = {}

    def _written(self) -> Iterator[tuple[str, Any, Any]]:
        """The shown places that have changed, each with its earlier and its present value."""
        for name, before in [*self._shown.items()]:
            if not equal(before, now := self.places[name].get()):
                with torch.inference_mode(False):  # else what clients train with could not be trained
                    yield name, before, now
                    self._results.take(name, now)
                    self._shown[name] = self._with_results(name, now)

    def take_written(self) -> None:
        """Let all clients have what hooks have written into the values that they were shown."""
        if not self._shown:
            return
        self._drop_replaced()
        for name, before, now in self._written():
            for values in (*self._of.values(), self._of_all, self._begin):
                if name in values or values is not self._of_all:
                    values[name] = self._union.rebased(values.get(name, self._begin[name]), before, now)
            after = {path: number for path, number, _ in self._numbers_in(name, now)}
            for path, number, _ in self._numbers_in(name, before):
                if not equal(number, after.get(path)):
                    self._numbers.pop(path, None)

    def add_up(self) -> None:
        """The fit is over: let integers be totals, for what counts in a module has counted for all clients."""
        self.take_written()
        numbers = self.numbers() | self._numbers
        for name in self._combined():
            totals = {}
            for path, _, begin in self._all_numbers_in(name):
                begin = 0 if begin is ABSENT and path in self._counters else begin
                if path not in totals and {type(begin), *map(type, numbers[path])} == {int}:
                    totals[path] = [begin + sum(number - begin for number in numbers[path])]
            if totals:
                self._of_all[name] = self._union.of(name, [self._of_all.get(name, self._all_of(name)[0])], totals)
                self.places[name].put(self._with_results(name, self._of_all[name]))
                self._shown[name] = self._with_results(name, self._of_all[name])

    @contextmanager
    def unnoticed(self) -> Iterator[None]:
        """Inside, the model of all clients is evaluated, and what that writes is no client's."""
        self.take_written()
        yield
        for name, _, now in self._written():
            self._of_all[name] = now if self.places[name].key is None else self._copied(now)

    # --------------------------------------------------------------------------------------------------- checkpoints

    def state_of(self, client: int) -> dict[str, Any]:
        """What a client has of its own, by name, as plain values. Long lists of results are left out."""
        self.take_written()
        state = dict(self._pending[client][0]) if client in self._pending else {}
        for name, value in self._values_of(client).items():
            place, is_results = self.places[name], name in self._results
            if is_results and type(value) is not deque and not place.in_plain_object and not is_short_data(value):
                continue
            try:
                state[name] = to_plain(value, self._graph.references)
            except TypeError as error:
                if not is_results:
                    rank_zero_warn(
                        f"{name.removesuffix(CONTENTS)!r} is per-client state, but checkpoints cannot hold it "
                        f"({error}), so a resumed fit starts it anew. Keep only numbers, text, tensors, arrays and "
                        "generators in it, or create the rest in __init__."
                    )
        return state

    def _values_of(self, client: int) -> dict[str, Any]:
        own = self._of.get(client, {})
        if client == self._client and self.keeps:
            own = own | {name: place.get() for name, place in self.places.items() if name not in self._shown}
        return {name: value for name, value in own.items() if value is not ABSENT}

    def host_masks(self, client: int) -> dict[str, Any]:
        """Which parts of a client's attributes are on the host. Buffers and parameters always follow the module."""
        own = self._values_of(client)
        return {name: host_mask(value) for name, value in own.items() if not self.places[name].is_registered}

    def load_state_of(self, client: int, state: dict[str, Any], on_host: dict[str, Any], device: torch.device) -> None:
        """Inverse of :meth:`state_of`.

        Args:
            client: whose values.
            state: the saved values.
            on_host: the saved :meth:`host_masks`. A CPU run has none, and the module's initial values decide.
            device: the module's device.
        """
        if not state:
            return
        if state.keys() - self.places.keys():
            self._add_named(state)
        own = self._of.setdefault(client, {})
        aliases: dict[int, Any] = {}
        for name in (name for name in state if name in self.places):
            with suppress(MissingObject):
                own[name] = self._decoded(state[name], on_host.get(name, host_mask(self._begin[name])), device)
                first = aliases.setdefault(id(self._begin[name]), own[name])
                own[name] = first if is_leaf(self._begin[name]) and equal(first, own[name]) else own[name]
        waiting = {name: value for name, value in state.items() if name not in own}
        if not self._is_training:
            self._pending[client] = waiting, on_host, device

    def _add_named(self, names: Iterable[str]) -> None:
        """Make the places with these names per client, as far as they exist."""
        was_shown = bool(self._shown)
        self._hide()
        self._drop_replaced()
        self._scan()
        memo: dict[int, Any] = {}
        for name in names:
            if name not in self.places and (place := self._graph.locate(name)) is not None:
                is_temporary = place.is_frozen or place.key is None  # so its id must not get into the memo
                self._add(place, self._copied(place.get(), None if is_temporary else memo))
        if was_shown:
            self.show()

    def _decoded(self, plain: Any, on_host: Any, device: torch.device) -> Any:
        targets: dict[int, Any] = {}
        stand_ins: list[object] = []  # so that the module's own objects are not copied when tensors are moved

        def referenced(path: str) -> object:
            if path not in self._graph.nodes:
                raise MissingObject
            stand_ins.append(object())
            targets[id(stand_ins[-1])] = self._graph.nodes[path]
            return stand_ins[-1]

        value = placed(from_plain(plain, device, referenced=referenced), on_host, device)
        return copied(value, targets) if targets else value

    def begin_epoch(self) -> None:
        """After resuming, give restored values to the objects that exist by now; epoch hooks create theirs anew."""
        if not self._pending:
            return
        pending, self._pending = self._pending, {}
        for name, place in self.places.items():  # on_train_start may have set it
            if name not in self._shown and self._client is None and place.key and not place.is_registered:
                self._begin[name] = place.get()
        for client, restored in pending.items():
            self.load_state_of(client, *restored)
        self._pending = {}
        numbers = self.numbers()  # for epoch hooks, whose writes must reach the clients
        for name in self.places.keys() - self._of_all.keys() if self._client is None else ():
            if not self.places[name].is_registered:
                self._of_all[name] = self._union.of(name, self._all_of(name) or [self._begin[name]], numbers)
                self._shown.pop(name, None)
        if self._client is None:
            self.show()

    def to(self, device: torch.device) -> None:
        """Move all clients' buffers and frozen parameters. Like ``Module.to``, this leaves plain attributes alone."""
        registered = {name for name, place in self.places.items() if place.is_registered}
        for values in (self._begin, self._of_all, self._shown, *self._of.values()):
            values.update({name: moved(values[name], device) for name in registered & values.keys()})


def is_data(value: Any, common: Container[int]) -> bool:
    """Whether clients can each have their own. A new layer stays shared, and so do opaque objects without any data."""
    atoms = [*atoms_of(value, common)]
    has_data = not atoms or any(is_constant(atom) or is_leaf(atom) for atom in atoms)
    return has_data and not any(isinstance(atom, (nn.Module, nn.Parameter)) for atom in atoms)


def is_short_data(results: Any) -> bool:
    """Whether a list may as well be a window that is still filling, and is cheap to save."""
    atoms = [*atoms_of(results)] if len(results) <= LARGE // 16 else [object]
    is_plain = all(is_constant(atom) or type(atom) in (Tensor, np.ndarray) for atom in atoms)
    return is_plain and sum(getattr(atom, "nbytes", 0) for atom in atoms) <= LARGE_BYTES
