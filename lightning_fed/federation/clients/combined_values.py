"""Holds each client's values of a module outside the rows, shows hooks a combination, and passes their writes on."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import reduce
from math import inf
from operator import add
from statistics import fmean
from typing import Any

import torch
from torch import Tensor, nn

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.federation.clients.callback_numbers import OUTSIDE, PREFIX
from lightning_fed.federation.clients.change_detector import ChangeDetector
from lightning_fed.federation.clients.hook_values import HookValues
from lightning_fed.federation.clients.placement import moved
from lightning_fed.federation.clients.places import CONTENTS, Place, buffer_marks, detached_places, is_derived_weight
from lightning_fed.federation.clients.reset_numbers import ResetNumbers, warn_of_reset_counts
from lightning_fed.federation.clients.results import Results
from lightning_fed.federation.clients.shared_writes import SharedWrites
from lightning_fed.federation.clients.united_values import Union, as_numbers
from lightning_fed.federation.clients.values import ABSENT, CHECKSUM, atoms_of, copied, entries_of, equal, is_buffer
from lightning_fed.federation.clients.weight_copies import WeightCopies
from lightning_fed.module_state.installed_hooks import InstalledHooks
from lightning_fed.module_state.tensor_subclasses import is_variable

FLAGS = bool, str


class CombinedValues:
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
        self._axes: dict[str, set[tuple[str, int]]] = {}  # by integer, the tensors' axes whose size it has always had
        self._always_rises: dict[str, bool] = {}  # likewise; in every turn, as a count of collected samples does
        self._holds_data: dict[str, bool] = {}  # by place; a stored minibatch may have the shapes of weights
        self._sizes: set[str] = set()  # the integers that all ranks took for a cache's size when they last combined
        self._pending: dict[int, tuple[dict[str, Any], dict[str, Any], torch.device]] = {}  # restored, without a place
        self._unplaced = self._pending.copy()  # also after the start hooks
        self._pending_results: list[tuple[str, list[Any]]] = []  # likewise, by path
        self._replaced: set[str] = set()  # restored places whose objects a start hook has replaced
        self._loaded: dict[int, dict[str, Any]] = {}  # all that was restored, kept for those until training resumes
        self._loaded_results: list[tuple[str, list[Any]]] = []
        self._found_by: dict[int, list[str]] = {}  # the places that each client has added in the first joint step
        self._client: int | None = None
        self.is_training = self._is_in_step = self.has_turn = self._is_due = self.compares_all = False
        self.keeps, self.hooks = True, InstalledHooks()
        self._hook_values, self._num_clients = HookValues(self.hooks), num_clients
        self.detector = ChangeDetector(module, in_rows, width, shared, self.places, self._drop_replaced)
        self._shared_writes = SharedWrites(module, num_clients, self.detector.common)
        self._results = Results(self.detector.common)
        self._union = Union(self.detector.common, self._results)
        self.may_change = self.detector.graph.has_room_for_tensors()
        self._allocated = {place.name for place, _ in self.detector.graph.leaves}  # unlike a stored activation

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
        self.hooks.forget(client)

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
            self._replaced.update([name] if self._pending else ())
            self.remove(name)
        self._resets.warn()

    def remove(self, name: str) -> None:
        """Let a place be common to all clients again."""
        self._results.take(name, None)
        for values in (self.places, self._begin, self._of_all, self._shown, self._overwritten, *self._of.values()):
            values.pop(name, None)
        self._axes.pop(name, None)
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

    def frozen(self, stop: float = inf) -> dict[str, tuple[Tensor, int]]:
        """Of each frozen parameter: the sum over the clients below ``stop`` that have changed it, and their number."""
        own = {name: self._changed(name, stop) for name, place in self.places.items() if place.is_frozen}
        return {name: (torch.stack(values).sum(dim=0), len(values)) for name, values in own.items() if values}

    def weight_copies(self, stop: float = inf) -> dict[str, tuple[Tensor, int]]:
        """The same of the tensors in a moving average of the weights, or a similar collection."""
        copies, found = WeightCopies(self._module, self.detector.common), defaultdict[str, list[Tensor]](list)
        for name in (name for name in self.places if not (name in self._results or self._holds_data.get(name))):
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
        """The places whose values are combined over clients: not those of a replay buffer."""
        values = defaultdict[int, list[Any]](list)
        for name, place in self.places.items():
            if place.in_plain_object:
                values[id(place.owner)] += [*self._all_of(name)[:1], *entries_of(place.owner).values()]
        buffers = {key for key, attributes in values.items() if is_buffer(attributes)}
        for name in (name for name, place in self.places.items() if id(place.owner) in buffers):
            self._results.exclude(name)
        return [name for name, place in self.places.items() if not place.is_frozen and id(place.owner) not in buffers]

    def _note_sizes(self, own: dict[str, Any]) -> None:
        for name, value in own.items():
            if type(value) is int and self._axes.get(name, True) and not equal(value, self._initial(name)):
                from lightning_fed.federation.clients.cache_sizes import axes_of_size

                axes = axes_of_size(name, own, self.places, self.detector.common)
                self._axes[name] = self._axes.get(name, axes) & axes

    def _possible_sizes(self) -> set[str]:
        """Beside another number, an integer may be the denominator of a mean over one minibatch."""
        sizes = {name for name in self.places if self._axes.get(name) and not self._always_rises.get(name)}
        others = (name for name in self.places.keys() - sizes if any(self._all_numbers_in(name)))
        counting = {id(self.places[name].owner) for name in others} if sizes else ()
        return {name for name in sizes if id(self.places[name].owner) not in counting}

    def _numbers_in(self, name: str, value: Any) -> Iterator[tuple[str, Any, Any]]:
        return self._union.numbers_in(name, value, self._initial(name))

    def _initial(self, name: str) -> Any:
        """What a client finds at first, which may be an attribute of the class."""
        place, begin = self.places[name], self._begin[name]
        return getattr(type(place.owner), place.key or "", ABSENT) if begin is ABSENT else begin

    def _all_numbers_in(self, name: str) -> Iterator[tuple[str, Any, Any]]:
        return (each for own in self._all_of(name) for each in self._numbers_in(name, own))

    def numbers(self) -> dict[str, list[float]]:
        """By path, the numbers that the clients of this rank have, and the checksums of what may be caches."""
        found = [each for name in self._combined() for each in self._all_numbers_in(name)]
        numbers = defaultdict[str, list[float]](list)
        for (path, _, _), number in zip(found, as_numbers([value for _, value, _ in found])):
            numbers[path].append(number)
        if not any(self._axes.values()):
            return dict(numbers)
        from lightning_fed.federation.clients.cache_sizes import checksums

        return numbers | checksums(self._axes, self._possible_sizes(), self._of.values(), self.detector.common)

    @staticmethod
    def _without_sizes(numbers: dict[str, list[float]]) -> tuple[dict[str, list[float]], set[str]]:
        if not any(path.startswith(CHECKSUM) for path in numbers):
            return numbers, set()
        from lightning_fed.federation.clients.cache_sizes import without_sizes

        return without_sizes(numbers)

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
        numbers, self._sizes = self._without_sizes(numbers)
        self._shown, self._overwritten, self._numbers = {}, {}, numbers
        counts = (path for path, each in numbers.items() if path.startswith(PREFIX) and {*map(type, each)} == {int})
        numbers = numbers | {path: [round(fmean(numbers[path]))] for path in counts}  # a callback may index by one
        combined, copies = {*self._combined()}, WeightCopies(self._module, self.detector.common)
        for name, place in self.places.items():
            values = [flags[name]] if name in flags else self._changed_first(name)
            values = [self._begin[name]] if place.is_frozen else values  # without a mean, only held-out clients differ
            if name in means:
                self._of_all[name] = means[name].to(place.get())
            else:
                united = self._union.of(name, values if name in combined else values[:1], numbers)
                for path, tensor in copies.find(name, united) if means else ():
                    tensor.detach().copy_(means.get(path, tensor))
                for stored in atoms_of(united, self.detector.common) if name not in self._allocated else ():
                    if is_variable(stored):  # such as a step's input, which a hook may convert to NumPy
                        stored.requires_grad_(False)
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
        self._warn_of_copies()
        numbers, sizes = self._without_sizes(self.numbers())  # a resumed fit without steps has combined nothing
        numbers, sizes = numbers | self._numbers, (sizes - self._numbers.keys()) | self._sizes
        for name in (name for name in self._combined() if name not in sizes):
            totals = {}
            for path, _, begin in self._all_numbers_in(name):
                begin = 0 if begin is ABSENT and path in self._counters else begin
                if path not in totals and {type(begin), *map(type, numbers[path])} == {int}:
                    total = begin + sum(number - begin for number in numbers[path])
                    totals[path] = [round(fmean(numbers[path])) if name.startswith(OUTSIDE) else total]
                    if totals[path] != [round(fmean(numbers[path]))]:
                        from lightning_fed.federation.clients.totals import warn_of_total

                        may_be_assigned = self._always_rises.get(path) is False and len({*numbers[path]}) == 1
                        warn_of_total(self.places[name], total, numbers[path][0] if may_be_assigned else None)
            if totals:
                self._of_all[name] = self._union.of(name, [self._of_all.get(name, self._all_of(name)[0])], totals)
                self.places[name].put(self._with_results(name, self._of_all[name]))
                self._shown[name] = self._with_results(name, self._of_all[name])
        self.hooks.rebind()

    @contextmanager
    def unnoticed(self) -> Iterator[None]:
        """Inside, the consensus model is evaluated, and what that writes reaches no client."""
        self.take_written()
        self._warn_of_copies()
        flags = [name for name, value in self._shown.items() if type(value) is bool]  # each may guard a buffer's update
        names, marks = [], {name: buffer_marks(self.places[name]) for name in flags}
        yield
        for name, _, now in self._written():
            is_state = self.places[name].is_registered or type(now) in (int, float, deque) or name in self._allocated
            is_state |= name in marks and marks[name] != buffer_marks(self.places[name])
            is_derived = is_derived_weight(self.places[name].owner, self.places[name].key)
            names += [name.removesuffix(CONTENTS)] * (is_state and not is_derived and name not in self._results)
            self._of_all[name] = now if self.places[name].key is None else copied(now, common=self.detector.common)
        caches = self._sizes | {key for name in self._sizes for key, _ in self._axes.get(name, ())}
        if names := [name for name in names if name not in caches]:
            rank_zero_warn(
                f"An evaluation step changes {', '.join(map(repr, names[:3]))}, as training steps do. Unlike in "
                "plain Lightning, the change does not reach training (except that of the sanity check): each client "
                "continues with its own value. If training steps read it, give evaluation a separate one."
            )

    def _warn_of_copies(self) -> None:
        for name in self.results():
            from lightning_fed.federation.clients.repeated_results import warn_of_copies

            warn_of_copies(self._results, name, self._all_of(name))

    def saved_names(self) -> list[str]:
        """The places that mean the same in another process: neither results nor flags of hooks."""
        omitted = self._hook_values.omitted
        return [name for name in self.places if name not in self._results and name not in omitted]

    def to(self, device: torch.device) -> None:
        """Move all clients' buffers and frozen parameters. Like ``Module.to``, this leaves plain attributes alone."""
        registered = {name for name, place in self.places.items() if place.is_registered}
        for values in (self._begin, self._of_all, self._shown, *self._of.values()):
            values.update({name: moved(values[name], device) for name in registered & values.keys()})
