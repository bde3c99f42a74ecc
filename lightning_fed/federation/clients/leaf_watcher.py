"""Detects in-place changes of the tensors, arrays and generators that clients share."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from lightning_fed.federation.clients.object_graph import LARGE
from lightning_fed.federation.clients.places import Place
from lightning_fed.federation.clients.values import copied, equal, mark
from lightning_fed.federation.clients.write_tracker import WriteTracker, is_plain, summary_of
from lightning_fed.module_state.snapshot import LARGE_BYTES

MOST = 4  # times the numbers of a row: so many frozen ones are copied to find, and undo, a change in them
SMALL_BYTES = 2**14  # of a host tensor that is quicker to compare than to track


@dataclass(eq=False, slots=True)
class Watch:
    """A shared tensor, array or generator.

    Attributes:
        value: the object.
        has_copy: False for the parameters of a large base model, whose baseline is only a checksum.
        places: those that hold it.
        baseline: a copy, or the checksum.
        mark: of a tensor, when the baseline was taken.
        dtype: likewise.
        is_cheap: it is compared by value after every step.
        is_tracked: the :class:`WriteTracker` knows it.
        is_read: steps access its ``data`` without writing, so only thorough checks take an access for a change.
    """

    value: Any
    has_copy: bool
    places: list[Place] = field(default_factory=list)
    baseline: Any = None
    mark: tuple[int, ...] = ()
    dtype: Any = None
    is_cheap: bool = False
    is_tracked: bool = False
    is_read: bool = False

    @property
    def key(self) -> str:
        return str(id(self.value))

    @property
    def data(self) -> Any:
        return self.value.detach() if isinstance(self.value, nn.Parameter) else self.value

    @property
    def is_on_host(self) -> bool:
        """Whether comparing it with a copy makes nobody wait for a device."""
        return self.has_copy and getattr(self.value, "is_cpu", True)

    def differs(self) -> bool:
        if not self.has_copy and self.dtype != self.value.dtype:  # a cast changes the checksum, but trains nothing
            return False
        return not equal(self.baseline, self.data if self.has_copy else summary_of(self.data))


class LeafWatcher:
    """Keeps a baseline of each, and compares with it only where a cheaper test cannot rule out a change.

    Args:
        frozen: the module's parameters outside the rows.
        width: numbers in a row.
    """

    def __init__(self, frozen: Sequence[Tensor], width: int) -> None:
        self._frozen, self._limit = {id(parameter): parameter for parameter in frozen}, MOST * width
        self._copies_frozen = sum(parameter.numel() for parameter in frozen) <= self._limit
        self.watches: dict[int, Watch] = {}
        self._tracker = WriteTracker()
        self._trusts_tracker = False  # the first turn compares values, which also finds writes by custom kernels

    def follow(self, leaves: Iterable[tuple[Place, Any]]) -> None:
        """Watch these from now on. Parameters that came later, or are in no submodule, have a budget of their own."""
        leaves = [(place, leaf) for place, leaf in leaves if is_watchable(leaf)]
        others = {id(leaf): leaf.numel() for place, leaf in leaves if place.is_frozen and id(leaf) not in self._frozen}
        too_many = others if sum(others.values()) > self._limit else {}
        earlier, self.watches = self.watches, {}
        for place, leaf in leaves:
            if id(leaf) not in self.watches:
                has_copy = self._copies_frozen if id(leaf) in self._frozen else id(leaf) not in too_many
                self.watches[id(leaf)] = earlier.pop(id(leaf)) if id(leaf) in earlier else Watch(leaf, has_copy)
                self.watches[id(leaf)].places = []
            self.watches[id(leaf)].places.append(place)
        for watch in earlier.values():
            self._tracker.track(watch.key, None)

    def refresh(self, thorough: bool) -> None:
        """Take a new baseline of whatever may have changed. Never waits for a device."""
        for watch in self.watches.values():
            if watch.is_tracked and not self._is_clean(watch, thorough):
                self._take_baseline(watch)
            elif watch.is_tracked and not watch.is_on_host:
                continue
            elif watch.baseline is None or (
                self._may_differ(watch, thorough) and (not watch.is_on_host or watch.differs())
            ):
                self._take_baseline(watch)

    def _take_baseline(self, watch: Watch) -> None:
        value, place = watch.value, watch.places[0]
        is_one_of_many = place.key is None and len(place.store) > LARGE
        if isinstance(value, Tensor):
            watch.is_cheap = watch.is_on_host and is_plain(value) and value.nbytes <= SMALL_BYTES
            watch.mark, watch.dtype = mark(value), value.dtype
        else:
            watch.is_cheap = getattr(value, "nbytes", 0) <= LARGE_BYTES
        summary = self._tracker.track(watch.key, None if watch.is_cheap else value, on_host=True)
        watch.is_cheap, watch.is_tracked = watch.is_cheap and not is_one_of_many, summary is not None
        if watch.has_copy:
            watch.baseline = copied(watch.data)
        else:
            watch.baseline = summary_of(watch.data) if summary is None else summary

    def _is_clean(self, watch: Watch, thorough: bool) -> bool:
        if watch.is_tracked and (thorough or not watch.is_read):
            return self._tracker.is_clean(watch.key, watch.value)
        return not watch.mark or watch.mark == mark(watch.value)

    def _may_differ(self, watch: Watch, thorough: bool) -> bool:
        if watch.is_cheap or not self._is_clean(watch, thorough):
            return True
        return thorough and (watch.is_on_host or not watch.is_tracked or (watch.has_copy and not self._trusts_tracker))

    def changed(self, thorough: bool) -> list[Watch]:
        """Those that differ from their baselines. Only a ``thorough`` check reads the large arrays."""
        found = []
        for watch in self.watches.values():
            if watch.baseline is None or not self._may_differ(watch, thorough):
                continue
            if watch.differs():
                found.append(watch)
            elif not watch.is_cheap and not self._is_clean(watch, thorough):
                watch.is_read = not watch.is_on_host and watch.mark == mark(watch.value)
                self._take_baseline(watch)
        self._trusts_tracker |= bool(self.watches)
        return found

    def verify(self) -> None:
        """Check the tensors that were assumed to be unchanged, and stop tracking until the next refresh.

        Raises:
            ValueError: if one has changed, because clients have then shared it.
        """
        assumed = {watch.key: watch for watch in self.watches.values() if watch.is_tracked and not watch.is_on_host}
        missed = self._tracker.missed_writes({key: watch.value for key, watch in assumed.items()})
        self.close()
        if missed:
            raise ValueError(
                f"{assumed[missed[0]].places[0].name!r} was modified by an operation that torch does not record, such "
                "as a custom kernel, so clients have shared it. Call torch.autograd.graph.increment_version(tensor) "
                "after the write, or register the tensor as a persistent buffer."
            )

    def close(self) -> None:
        self._tracker.close()


def is_watchable(leaf: Any) -> bool:
    return leaf.flags.writeable if isinstance(leaf, np.ndarray) else not is_lazy(leaf)
