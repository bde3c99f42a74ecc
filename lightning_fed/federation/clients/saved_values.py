"""Saves and restores the clients' values of a module outside the rows."""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterable
from contextlib import suppress
from typing import Any

import torch

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.federation.clients.callback_numbers import INITIAL, OUTSIDE, locate
from lightning_fed.federation.clients.combined_values import CombinedValues
from lightning_fed.federation.clients.placement import host_mask
from lightning_fed.federation.clients.places import CONTENTS
from lightning_fed.federation.clients.plain_form import MissingObject, is_short_data, restored, to_plain
from lightning_fed.federation.clients.values import ABSENT, copied, equal, is_leaf

NOBODY = -1  # in place of a client, for a saved state that has only initial values


class SavedValues(CombinedValues):
    """Converts them to plain values and back."""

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
        own = {name: value for name, value in own.items() if value is not ABSENT or self._is_deleted(name)}
        omitted = self._hook_values.omitted
        return {name: value for name, value in own.items() if name not in omitted}

    def _is_deleted(self, name: str) -> bool:
        """Of an absent value. ``nn.Module`` also removes a placeholder when a layer is assigned to it."""
        at = self.places[name]
        return not (self._begin[name] is ABSENT or at.is_registered or at.key in getattr(at.owner, "_modules", ()))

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
        self._note_sizes(own)
        waiting = {name: value for name, value in state.items() if name not in own}
        if not self.is_training:
            self._pending[client], self._loaded[client] = (waiting, on_host, device), state

    def initial_values(self) -> dict[str, Any]:
        """Those of a client that has not trained, as plain values. What the module saves itself is that of others."""
        values: dict[str, Any] = {name: self._begin[name].cpu() for name in self._in_state_dict()}
        for name in (name for name in self.saved_names() if name not in values and self._initial(name) is not ABSENT):
            with suppress(TypeError):
                values[INITIAL + name] = to_plain(self._initial(name), self.detector.graph.references)
        return values

    def saved_buffers(self) -> dict[str, bool]:
        """Whether each per-client buffer is persistent."""
        places = (at for at in self.places.values() if at.is_registered and not at.is_frozen)
        return {at.name: at.is_in_state_dict for at in places if self._begin[at.name] is not ABSENT}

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

    def saved_results(self) -> dict[str, Any]:
        """By path, the entries that this rank has gathered, with their host mask; None if they cannot be saved."""
        self.take_written()
        saved: dict[str, Any] = dict.fromkeys(gathered := self._results.entries())
        for path, entries in gathered.items():
            with suppress(TypeError):
                saved[path] = [to_plain(entries, {}), host_mask(entries)] if is_short_data(entries) else None
        return saved

    def load_results(self, saved: Iterable[tuple[str, Any]], device: torch.device) -> None:
        """Take the items of some ranks' :meth:`saved_results`, after the clients' states."""
        self._pending_results = [(path, restored(each[0], {}, each[1], device)) for path, each in saved if each]
        self._loaded_results = [*self._pending_results]
        self._place_results()

    def _place_results(self) -> None:
        pending, self._pending_results = self._pending_results, []
        for path, entries in pending:
            if any(f"{path}.".startswith(f"{name}.") for name in self.places):
                self._results.extend(path, entries)
            else:
                self._pending_results.append((path, entries))
        if pending and self._shown:
            self.show()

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

    def after_start_hooks(self) -> None:
        """After resuming, give restored values to the objects that the fit's start hooks have created or replaced."""
        if not self._pending:
            return
        self._drop_replaced()
        pending, self._pending = self._pending, {}
        for name, place in self.places.items():  # on_train_start may have set it
            if name not in self._shown and self._client is None and place.key and not place.is_registered:
                self._begin[name] = place.get()
        for client, (waiting, on_host, device) in pending.items():
            replaced = {name: value for name, value in self._loaded[client].items() if name in self._replaced}
            self.load_state_of(client, waiting | replaced, on_host, device)
        below = tuple(f"{name}." for name in self._replaced)
        self._pending_results += [each for each in self._loaded_results if f"{each[0]}.".startswith(below)]
        self._place_results()
        self._unplaced = self._pending
        self._pending, self._pending_results, self._loaded, self._loaded_results, self._replaced = {}, [], {}, [], set()

    def before_step(self, continues_epoch: bool) -> None:
        """The same for objects that a callback's batch hook has created. At an epoch's start they may be new ones."""
        unplaced, self._unplaced = self._unplaced, {}
        known = {*self.places} if unplaced else ()
        for client, (waiting, on_host, device) in unplaced.items() if continues_epoch else ():
            new = {name: value for name, value in waiting.items() if name.removeprefix(INITIAL) not in known}
            self.load_state_of(client, new, on_host, device)
            self._pending, self._loaded = {}, {}

    def show_restored(self, *of_all_ranks: Any) -> None:
        """:meth:`unite` for the hooks before a resumed fit's first step. What the module has loaded itself stays."""
        if self._client is None:
            self.take_written()
            loaded = dict(self._of_all)
            self.unite(*of_all_ranks)
            self._of_all |= loaded
            self.show()
