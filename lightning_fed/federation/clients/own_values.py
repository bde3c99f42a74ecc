"""Keeps each client's values of a module outside the rows, and shows hooks a combination of them.

Nobody declares a momentum teacher, a recurrent state or a counter. Whatever a client's turn changes is that client's
from then on, and the other clients continue from the earlier value.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager, suppress
from copy import copy
from functools import reduce
from math import inf
from operator import add
from statistics import fmean
from typing import Any

import torch
from torch import Tensor, nn

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.federation.clients.callback_numbers import INITIAL, OUTSIDE, locate
from lightning_fed.federation.clients.change_detector import ChangeDetector, wraps_layer
from lightning_fed.federation.clients.hook_values import HookValues
from lightning_fed.federation.clients.placement import host_mask, moved
from lightning_fed.federation.clients.places import CONTENTS, Place, detached_places
from lightning_fed.federation.clients.plain_form import MissingObject, is_short_data, restored, to_plain
from lightning_fed.federation.clients.reset_numbers import ResetNumbers, warn_of_reset_counts
from lightning_fed.federation.clients.results import Results
from lightning_fed.federation.clients.shared_writes import SharedWrites
from lightning_fed.federation.clients.united_values import Union, as_numbers, counters_in
from lightning_fed.federation.clients.values import (
    ABSENT,
    copied,
    detached,
    entries_of,
    equal,
    is_buffer,
    is_leaf,
)
from lightning_fed.federation.clients.weight_copies import WeightCopies
from lightning_fed.module_state.installed_hooks import InstalledHooks
from lightning_fed.module_state.weight_views import warn_of_weight_views

FLAGS = bool, str
NOBODY = -1  # in place of a client, for a saved state that has only initial values


class OwnValues:
    """The per-client values of a module. While no client is bound, it has the initial or the combined values.

    Args:
        module: the user's.
        in_rows: its tensors that are in rows.
        width: numbers in a row.
        shared: submodules whose state is common to all clients.
        num_clients: that use the module.

    Attributes:
        places: those that are per client, by name.
        detector: finds further ones.
        may_change: whether the module had tensors in no row, or room for them in a plain object, from the start.
        compares_all: in this joint step, also compare large tensors to which no write was recorded.
        keeps: whether clients keep what their turns change.
        is_training: a step has begun in this fit.
        has_turn: the bound client is taking a turn whose changes it keeps.
        hooks: those that steps have installed, which all clients share.
    """

    def __init__(
        self,
        module: nn.Module,
        in_rows: Iterable[Tensor],
        width: int,
        *,
        shared: Iterable[nn.Module] = (),
        num_clients: int = 1,
    ) -> None:
        self._module, self._resets = module, ResetNumbers()
        self.places: dict[str, Place] = {}
        self._begin: dict[str, Any] = {}
        self._of: dict[int, dict[str, Any]] = {}
        self._of_all: dict[str, Any] = {}  # the combined values
        self._numbers: dict[str, list[float]] = {}  # those of all ranks by path, when they were last combined
        self._shown: dict[str, Any] = {}  # a copy of what hooks see in each place, to find what they write
        self._overwritten: dict[str, tuple[Any, list[Any]]] = {}  # since the last step: as shown, and as clients had it
        self._counters: set[str] = set()  # paths of dictionary entries that steps have created and counted in
        self._pending: dict[int, tuple[dict[str, Any], dict[str, Any], torch.device]] = {}  # restored, without a place
        self._client: int | None = None
        self.is_training = self._is_in_step = self.has_turn = self._is_due = self.compares_all = False
        self.keeps, self.hooks = True, InstalledHooks()
        self._hook_values = HookValues()
        self.detector = ChangeDetector(module, in_rows, width, shared, self.places, self._drop_replaced)
        self._shared_writes = SharedWrites(module, num_clients)
        self._results = Results(self.detector.common)
        self._union = Union(self.detector.common, self._results)
        self.may_change = self.detector.graph.has_room_for_tensors()
        self._allocated = {place.name for place, _ in self.detector.graph.leaves}  # unlike a stored activation

    def begin_step(self, compares_all: bool) -> None:
        """A joint step begins; see :attr:`compares_all`."""
        self.begin_epoch()  # Lightning skips that hook when it resumes within an epoch
        self.compares_all, self.is_training, self._is_in_step, self._is_due = compares_all, True, True, True

    # ------------------------------------------------------------------------------------------------ a client's turn

    def begin_turn(self, client: int) -> None:
        """A client's code is about to run. Call it before :meth:`bind`, and also if the client is bound already."""
        if not self._is_in_step:
            self.is_training = self._is_in_step = self._is_due = True
        if client == self._client and self._is_due:
            self.put_away()
            self.bind(client)

    def bind(self, client: int) -> None:
        """Give the module this client's values."""
        self._hide()
        if self._is_due and self._is_in_step:
            self._is_due, self._overwritten = False, {}
            self.detector.refresh(self.compares_all)
            self._shared_writes.begin_step()
        self._client, self.has_turn = client, self._is_in_step and self.keeps
        self.hooks.begin_pass(client, is_repeated=not self.has_turn)
        own, common = self._of.get(client, {}), self.detector.common
        memo: dict[int, Any] = {}
        for name, place in self.places.items():
            is_usable = name in own and (self.keeps or (place.key is None and name in self._results))
            place.put(own[name] if is_usable else copied(own.get(name, self._begin[name]), memo, common))
            if self.has_turn and not place.is_registered:
                self._results.begin_turn(name, place.stored)
        self.hooks.rebind()

    @contextmanager
    def on_behalf_of(self, first: int, others: Collection[int]) -> Iterator[None]:
        """Inside, one client takes a turn and is put away. Its changes reach the others, as those of a hook do."""
        earlier = {name: self.value_of(first, name) for name in self.places}
        for name, value in earlier.items():
            earlier[name] = copy(value) if name in self._results else copied(value, common=self.detector.common)
        yield
        for name in self.places:
            if not equal(before := earlier.get(name, self._begin[name]), now := self.value_of(first, name)):
                for other in others:
                    self._of.setdefault(other, {})[name] = self._union.rebased(self.value_of(other, name), before, now)

    def begin_group(self) -> None:
        """A vectorized step is about to run: give the module the initial values, and take it as the baseline."""
        self._hide()
        if self.detector.is_stale or not self.detector.graph.baseline.is_unchanged():
            self.detector.refresh(False)

    def put_away(self) -> None:
        """Store the bound client's values, including those that its turn has changed for the first time."""
        self._hide()
        client, had_turn = self._client, self.has_turn
        if self.places:
            self._keep()
            self._put(self._begin)
        self._client, self.has_turn = None, False
        self._is_due |= not self.keeps
        if self.keeps and self.is_training and client is not None:
            self._find(client, had_turn)
        self.hooks.begin_pass(None, is_repeated=not self.keeps)

    def end_step(self) -> None:
        """From now until the next turn, callbacks see the gathered results, and what they change is everybody's."""
        self._is_in_step = False
        self._shared_writes.end_step()
        if (client := self._client) is not None and self.has_turn:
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
                own[name] = self._take(place, own.get(name), self.has_turn)

    def _take(self, place: Place, earlier: Any, had_turn: bool) -> Any:
        """The bound client's value, whose new results are gathered."""
        value, is_contents = place.get(), place.key is None
        if had_turn and not place.is_registered:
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

    def results(self) -> dict[str, Place]:
        """The places in which this rank has gathered some."""
        return {name: place for name, place in self.places.items() if self._results.are_in(name)}

    def num_results(self) -> int:
        return self._results.longest()

    def running_state(self) -> list[str]:
        """The names of the per-client values, other than collections of results."""
        return [name.removesuffix(CONTENTS) for name in self.places if name not in self._results]

    def forget(self, client: int) -> None:
        """Give a restarted client the initial values."""
        self._of.pop(client, None)
        self._pending.pop(client, None)

    # ------------------------------------------------------------------------------------------------------ comparing

    def _find(self, client: int, had_turn: bool) -> None:
        has_wrapper = False  # wrappers come first
        for place, old, begin in self.detector.new_state(self.compares_all, had_turn):
            self._add(place, begin)
            warn_of_weight_views(self._module, [(place.name.removesuffix(CONTENTS), place.stored)])
            has_wrapper |= wraps_layer(place)
            if has_wrapper or self.hooks.are_new_in(place.owner):
                self._hook_values.add(place, self.hooks.link(place.get))
            self._results.begin_turn(place.name, old, place.stored if place.key is None else old)
            self._of.setdefault(client, {})[place.name] = self._take(place, None, had_turn)
            place.put(begin)

    def _add(self, place: Place, begin: Any) -> None:
        self.places[place.name], self._begin[place.name], self.detector.is_stale = place, begin, True

    def add_place(self, place: Place, begin: Any, of_clients: dict[int, Any]) -> None:
        """Make a place per client that the detector does not see, with the values of clients that have changed it."""
        if place.name in self.places:
            if self.places[place.name].id == place.id:
                return
            self.remove(place.name)  # of an earlier fit's optimizer
        self._add(place, begin)
        for client, value in of_clients.items():
            self._of.setdefault(client, {})[place.name] = value
        place.put(begin if self._client is None else of_clients.get(self._client, copied(begin)))

    def _drop_replaced(self) -> None:
        """Forget the places in objects that hooks have replaced: all clients start again from the new ones."""
        begin = {place.id: self._begin[name] for name, place in self.places.items()}
        for name in detached_places(self.places.values(), begin):
            self._note_resets(name, {})
            self.remove(name)
        self._resets.warn()

    def remove(self, name: str) -> None:
        """Let a place be common to all clients again."""
        self._results.take(name, None)
        for values in (self.places, self._begin, self._of_all, self._shown, self._overwritten, *self._of.values()):
            values.pop(name, None)
        self.detector.is_stale = True

    def follow(self, in_rows: Iterable[Tensor]) -> None:
        """The rows have other tensors. No client is bound."""
        self._hide()
        self.detector.in_rows, self._is_due = [*in_rows], True
        self.detector.scan()

    def value_of(self, client: int | None, name: str) -> Any:
        """What a client that is not bound has in a place; for None, the initial value."""
        return ({} if client is None else self._of.get(client, {})).get(name, self._begin[name])

    def _note_resets(self, name: str, after: dict[str, Any], now: Any = None) -> None:
        """A hook has changed a place to ``now``, whose numbers are ``after``."""
        if self._client is None and name in self._shown and not name.startswith(OUTSIDE):
            self._resets.note(self.places[name], self._numbers_in(name, self._shown[name]), self._numbers, after)
            is_first_clients = len(self._of) > 1 and not self._results.are_in(name)
            if is_first_clients and not equal(self._shown[name], self._begin[name]):
                warn_of_reset_counts(name, self._shown[name], now)

    def verify_tracking(self) -> None:
        """At the end of an epoch, check the values that were assumed to be unchanged; see :class:`LeafWatcher`."""
        self.detector.leaves.verify()

    def stop_tracking(self) -> None:
        """The fit has ended, possibly with an exception."""
        self.is_training = self._is_in_step = False
        self.detector.leaves.close()

    # -------------------------------------------------------------------------------------- the model of all clients

    def frozen(self, stop: float = inf) -> dict[str, tuple[Tensor, int]]:
        """Of each frozen parameter: the sum over the clients below ``stop`` that have changed it, and their number."""
        own = {name: self._changed(name, stop) for name, place in self.places.items() if place.is_frozen}
        return {name: (torch.stack(values).sum(dim=0), len(values)) for name, values in own.items() if values}

    def weight_copies(self, stop: float = inf) -> dict[str, tuple[Tensor, int]]:
        """The same of the tensors in a moving average of the weights, or a similar collection."""
        copies, found = WeightCopies(self._module, self.detector.common), defaultdict[str, list[Tensor]](list)
        for name in (name for name in self.places if name not in self._results):
            for path, tensor in (each for value in self._all_of(name, stop) for each in copies.find(name, value)):
                found[path].append(tensor.detach())
        return {path: (reduce(add, map(Tensor.double, tensors)), len(tensors)) for path, tensors in found.items()}

    def _all_of(self, name: str, stop: float = inf) -> list[Any]:
        return [self._of[client][name] for client in sorted(self._of) if client < stop and name in self._of[client]]

    def _changed(self, name: str, stop: float) -> list[Any]:
        """Whether a client with the initial value has an entry depends on who else is on its rank."""
        return [value for value in self._all_of(name, stop) if not equal(value, self._begin[name])]

    def _changed_first(self, name: str) -> list[Any]:
        """If hooks saw an idle client's value, resetting it would change nothing and reach no other client."""
        values, begin = self._all_of(name), self._begin[name]
        numbers = sorted(range(len(values)), key=lambda number: values[number] is None)  # which a reset may have left
        first = next((number for number in numbers if not equal(values[number], begin)), 0)
        return values[first:] + values[:first] or [begin]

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
        return self._union.numbers_in(name, value, self._initial(name))

    def _initial(self, name: str) -> Any:
        """What a client finds at first, which may be an attribute of the class."""
        place, begin = self.places[name], self._begin[name]
        return getattr(type(place.owner), place.key or "", ABSENT) if begin is ABSENT else begin

    def _all_numbers_in(self, name: str) -> Iterator[tuple[str, Any, Any]]:
        return (each for own in self._all_of(name) for each in self._numbers_in(name, own))

    def numbers(self) -> dict[str, list[float]]:
        """By path, the numbers that the clients of this rank have."""
        found = [each for name in self._combined() for each in self._all_numbers_in(name)]
        numbers = defaultdict[str, list[float]](list)
        for (path, _, _), number in zip(found, as_numbers([value for _, value, _ in found])):
            numbers[path].append(number)
        return dict(numbers)

    def flags(self) -> dict[str, Any]:
        """The first client's of each that some client of this rank has changed."""
        firsts = ((name, self._changed_first(name)[0]) for name in self.saved_names())
        return {name: first for name, first in firsts if type(first) in FLAGS and not equal(first, self._begin[name])}

    def unite(self, means: dict[str, Tensor], numbers: dict[str, list[float]], flags: dict[str, Any]) -> None:
        """Combine the clients' values: means of numbers, gathered results, and otherwise the first client's.

        Args:
            means: of frozen parameters and :meth:`weight_copies`.
            numbers: the :meth:`numbers` of all ranks.
            flags: likewise the :meth:`flags`, so that a rank whose clients were idle shows them too.
        """
        self._shown, self._overwritten, self._numbers = {}, {}, numbers
        combined, copies = {*self._combined()}, WeightCopies(self._module, self.detector.common)
        for name, place in self.places.items():
            values = [flags[name]] if name in flags else self._changed_first(name)
            if name in means:
                self._of_all[name] = means[name].to(place.get())
            else:
                united = self._union.of(name, values if name in combined else values[:1], numbers)
                for path, tensor in copies.find(name, united) if means else ():
                    tensor.copy_(means.get(path, tensor))
                self._of_all[name] = self._results.ordered(name, united)

    def show(self) -> None:
        """Give the module the combined values."""
        self.take_written()
        for name, place in self.places.items():
            if name in self._of_all or place.key is None:
                value = self._of_all.get(name, self._begin[name])
                place.put(self._with_results(name, value))
                self._shown[name] = self._with_results(name, value)
        self.hooks.rebind()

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
        """Give all clients what hooks have written into the combined values."""
        if not self._shown:
            return
        self._drop_replaced()
        for name, before, now in self._written():
            if self.places[name].is_registered and self._undoes_write(name, before, now):
                continue
            after = {path: number for path, number, _ in self._numbers_in(name, now)}
            self._note_resets(name, after, now)
            for values in (*self._of.values(), self._of_all, self._begin):
                if name in values or values is not self._of_all:
                    values[name] = self._union.rebased(values.get(name, self._begin[name]), before, now)
            for path, number, _ in self._numbers_in(name, before):
                if not equal(number, after.get(path)):
                    self._numbers.pop(path, None)
        self._resets.warn()

    def _undoes_write(self, name: str, before: Any, now: Any) -> bool:
        """A hook that has swapped in another tensor, such as an average, gives clients theirs back with the first."""
        holders = (*self._of.values(), self._of_all, self._begin)
        first, held = self._overwritten.setdefault(name, (before, [(each, each.get(name)) for each in holders]))
        if not equal(first, now):
            return False
        for values, value in held:
            values.pop(name, None) if value is None else values.update({name: value})
        return True

    def add_up(self) -> None:
        """The fit is over: turn integers into totals, but keep the mean in a callback, whose schedule may continue."""
        self.take_written()
        numbers = self.numbers() | self._numbers
        for name in self._combined():
            totals = {}
            for path, _, begin in self._all_numbers_in(name):
                begin = 0 if begin is ABSENT and path in self._counters else begin
                if path not in totals and {type(begin), *map(type, numbers[path])} == {int}:
                    total = begin + sum(number - begin for number in numbers[path])
                    totals[path] = [round(fmean(numbers[path])) if name.startswith(OUTSIDE) else total]
            if totals:
                self._of_all[name] = self._union.of(name, [self._of_all.get(name, self._all_of(name)[0])], totals)
                self.places[name].put(self._with_results(name, self._of_all[name]))
                self._shown[name] = self._with_results(name, self._of_all[name])
        self.hooks.rebind()

    @contextmanager
    def unnoticed(self) -> Iterator[None]:
        """Inside, the consensus model is evaluated, and what that writes reaches no client."""
        self.take_written()
        yield
        names = []
        for name, _, now in self._written():
            is_state = self.places[name].is_registered or type(now) in (int, float, deque) or name in self._allocated
            is_derived = any(hasattr(self.places[name].owner, f"{self.places[name].key}_{x}") for x in ("orig", "g"))
            names += [name.removesuffix(CONTENTS)] * (is_state and not is_derived and name not in self._results)
            self._of_all[name] = now if self.places[name].key is None else copied(now, common=self.detector.common)
        if names:
            rank_zero_warn(
                f"An evaluation step changes {', '.join(map(repr, names[:3]))}, as training steps do. Each client "
                "keeps its own, so unlike in plain Lightning training goes on only from what the sanity check has "
                "changed on its rank. Change it only if self.training."
            )

    # --------------------------------------------------------------------------------------------------- checkpoints

    def state_of(self, client: int) -> dict[str, Any]:
        """A client's values, by name, as plain values. Long lists of results and flags of hooks are left out."""
        self.take_written()
        self._hook_values.warn()
        state = dict(self._pending[client][0]) if client in self._pending else {}
        for name, value in self._values_of(client).items():
            place, is_results = self.places[name], name in self._results
            if is_results and type(value) is not deque and not place.in_plain_object and not is_short_data(value):
                continue
            try:
                state[name] = to_plain(value, self.detector.graph.references)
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
        omitted = self._hook_values.omitted
        return {name: value for name, value in own.items() if value is not ABSENT and name not in omitted}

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
        self.add_named([name.removeprefix(INITIAL) for name in state])
        own = {} if client == NOBODY else self._of.setdefault(client, {})
        aliases: dict[int, Any] = {}
        for name in (name for name in state if name in self.places):
            with suppress(MissingObject):
                mask = on_host.get(name, host_mask(self._begin[name]))
                own[name] = restored(state[name], self.detector.graph.nodes, mask, device)
                first = aliases.setdefault(id(self._begin[name]), own[name])
                own[name] = first if is_leaf(self._begin[name]) and equal(first, own[name]) else own[name]
        for name in (name for name in self.places if INITIAL + name in state):
            with suppress(MissingObject):
                saved = restored(state[INITIAL + name], self.detector.graph.nodes, host_mask(self._begin[name]), device)
                if not equal(saved, self._initial(name)):  # else it keeps its aliases
                    self._begin[name] = saved
        waiting = {name: value for name, value in state.items() if name not in own}
        if not self.is_training:
            self._pending[client] = waiting, on_host, device

    def initial_values(self) -> dict[str, Any]:
        """Those of a client that has not trained, as plain values. What the module saves itself is that of others."""
        values: dict[str, Any] = {name: self._begin[name].cpu() for name in self._in_state_dict()}
        for name in (name for name in self.saved_names() if name not in values and self._initial(name) is not ABSENT):
            with suppress(TypeError):
                values[INITIAL + name] = to_plain(self._initial(name), self.detector.graph.references)
        return values

    def _in_state_dict(self) -> list[str]:
        return [name for name, at in self.places.items() if at.is_in_state_dict and torch.is_tensor(self._begin[name])]

    def load_initial_values(self, values: dict[str, Any], device: torch.device) -> None:
        """Inverse of :meth:`initial_values`. Hooks go on seeing the tensors that the module has loaded."""
        self.add_named([name.removeprefix(INITIAL) for name in values])
        for name in self._in_state_dict():
            mean = self._of_all.setdefault(name, self._begin[name])
            self._begin[name] = values.get(name, mean).to(mean, copy=True)
        if others := {name: value for name, value in values.items() if name.startswith(INITIAL)}:
            self.load_state_of(NOBODY, others, {}, device)

    def saved_names(self) -> list[str]:
        """The places that mean the same in another process: neither results nor flags of hooks."""
        return [name for name in self.places if name not in self._results and name not in self._hook_values.omitted]

    def add_named(self, names: Collection[str]) -> None:
        """Make the places with these names per client, as far as they exist."""
        if not {*names} - self.places.keys():
            return
        was_shown = bool(self._shown)
        self._hide()
        self.detector.scan()
        memo: dict[int, Any] = {}
        for name in (name for name in names if name not in self.places):
            trainer = getattr(self._module, "_trainer", None)
            if place := locate(name, trainer) if name.startswith(OUTSIDE) else self.detector.graph.locate(name):
                is_temporary = place.is_frozen or place.key is None  # so its id must not get into the memo
                self._add(place, copied(place.get(), None if is_temporary else memo, self.detector.common))
        if was_shown:
            self.show()

    def begin_epoch(self) -> None:
        """After resuming, give restored values to the objects that exist by now; epoch hooks create theirs anew."""
        if not self._pending:
            return
        pending, self._pending = self._pending, {}
        for name, place in self.places.items():  # on_train_start may have set it
            if name not in self._shown and self._client is None and place.key and not place.is_registered:
                self._begin[name] = place.get()
        for client, saved in pending.items():
            self.load_state_of(client, *saved)
        self._pending = {}
        numbers = self.numbers()  # for epoch hooks, whose writes must reach the clients
        for name in self.places.keys() - self._of_all.keys() if self._client is None else ():
            if not self.places[name].is_in_state_dict:
                self._of_all[name] = self._union.of(name, self._changed_first(name), numbers)
                self._shown.pop(name, None)
        if self._client is None:
            self.show()

    def to(self, device: torch.device) -> None:
        """Move all clients' buffers and frozen parameters. Like ``Module.to``, this leaves plain attributes alone."""
        registered = {name for name, place in self.places.items() if place.is_registered}
        for values in (self._begin, self._of_all, self._shown, *self._of.values()):
            values.update({name: moved(values[name], device) for name in registered & values.keys()})
