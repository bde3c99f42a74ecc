"""Gives the module a client's values outside the rows for its turn, and keeps what the turn has changed.

Nobody declares a momentum teacher, a recurrent state or a counter. Whatever a client's turn changes is that client's
from then on, and the other clients continue from the earlier value.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from copy import copy
from typing import Any

from lightning_fed.federation.clients.change_detector import wraps_layer
from lightning_fed.federation.clients.places import CONTENTS, Place
from lightning_fed.federation.clients.saved_values import SavedValues
from lightning_fed.federation.clients.united_values import counters_in
from lightning_fed.federation.clients.values import copied, detached, equal, has_entries
from lightning_fed.federation.clients.weight_copies import holds_minibatch
from lightning_fed.module_state.generators import is_generator
from lightning_fed.module_state.installed_hooks import are_handles
from lightning_fed.module_state.weight_views import warn_of_weight_views


class OwnValues(SavedValues):
    """The per-client values of a module, during and between the clients' turns."""

    _is_first_step = True
    minibatch: Any = None  # of the present turn

    def begin_step(self, compares_all: bool) -> None:
        """A joint step begins; see :attr:`compares_all`."""
        self.compares_all, self.is_training, self._is_in_step, self._is_due = compares_all, True, True, True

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
            self._note_sizes(self._of.get(client, {}))
        self.hooks.begin_pass(None, is_repeated=not self.keeps)

    def end_step(self) -> None:
        """From now until the next turn, callbacks see the gathered results, and what they change is everybody's."""
        self._is_in_step = False
        self._shared_writes.end_step()
        if (client := self._client) is not None and self.has_turn:
            self.put_away()
            self._client = client
            self._put(self._of.get(client, {}))
        self.minibatch = None
        if self._is_first_step and len(self._found_by) > 1 and any(self._found_by.values()):
            from lightning_fed.federation.clients.shared_guards import warn_of_skipped_setup

            warn_of_skipped_setup(self, self._found_by)
        self._is_first_step &= not self._found_by
        while (of_hooks := self._hook_values).handles:
            from lightning_fed.federation.clients.shared_guards import share_handles

            share_handles(self, of_hooks.handles.pop(), () if of_hooks.omitted else of_hooks.saved, self._num_clients)
        if self.detector.creations:
            self.detector.creations.end_step(self._of, self._num_clients)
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
        if had_turn and place.name not in self._holds_data and has_entries(value):
            self._holds_data[place.name] = holds_minibatch(value, self.minibatch, self.detector.common)
        if had_turn and type(value) is int and self._always_rises.get(place.name, True):
            self._always_rises[place.name] = type(earlier) is not int or value > earlier
        if had_turn and type(value) is bool and value is not earlier:
            self._hook_values.after_change(place)
        if is_contents and type(value) is dict:
            self._counters.update(counters_in(place.name, place.store, earlier or {}))
        return value if is_contents else detached(value, place.name)

    def _find(self, client: int, had_turn: bool) -> None:
        has_wrapper = False  # wrappers come first
        changed: dict[int, str] = {}  # by id, the objects with changed contents
        found = self._found_by.setdefault(client, []) if had_turn and self._is_first_step else []
        for place, old, begin in self.detector.new_state(self.compares_all, had_turn):
            self._add(place, begin)
            found.append(place.name)
            warn_of_weight_views(self._module, [(place.name.removesuffix(CONTENTS), place.stored)])
            is_inside = place.key is None or place.stored is old
            if (is_inside or place.in_plain_object) and not is_generator(old):
                changed[id(place.stored if is_inside else place.owner)] = place.name.removesuffix(CONTENTS)
            has_wrapper |= wraps_layer(place)
            if are_handles(place.stored):
                self._hook_values.handles.add(place.name)
            elif (hook_ids := self.hooks.new_in(place.owner)) or has_wrapper:
                self._hook_values.add(place, self.hooks.link(place.get), set() if has_wrapper else hook_ids)
            self._results.begin_turn(place.name, old, place.stored if place.key is None else old)
            self._of.setdefault(client, {})[place.name] = self._take(place, None, had_turn)
            place.put(begin)
        if changed and self._num_clients > 1:
            from lightning_fed.federation.clients.loader_reads import warn_of_loader_reads

            warn_of_loader_reads(getattr(self._module, "_trainer", None), changed)

    def verify_tracking(self) -> None:
        """At the end of an epoch, check the values that were assumed to be unchanged; see :class:`LeafWatcher`."""
        self.detector.leaves.verify()

    def stop_tracking(self) -> None:
        """The fit has ended, possibly with an exception."""
        self.is_training = self._is_in_step = False
        self.detector.leaves.close()
        if self.detector.creations:
            self.detector.creations.reads.close()
