"""Detects in-place changes of the tensors, arrays and generators that clients share."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from lightning_fed.federation.clients.object_graph import LARGE
from lightning_fed.federation.clients.places import Place
from lightning_fed.federation.clients.values import SMALL_BYTES, copied, equal
from lightning_fed.federation.clients.write_tracker import WriteTracker, is_plain
from lightning_fed.module_state.checksums import checksum, mark
from lightning_fed.module_state.frozen_parameters import MAX_FROZEN_RATIO, copied_frozen
from lightning_fed.module_state.tensor_subclasses import is_variable


@dataclass(eq=False, slots=True)
class Watch:
    """A shared tensor, array or generator.

    Attributes:
        value: the object.
        has_copy: False for the parameters of a large base model, whose baseline is only a checksum.
        places: those that hold it.
        baseline: a copy, or the checksum.
        mark: when the baseline was taken; empty for what is compared by value after every step.
        dtype: of a tensor, when the baseline was taken.
        accesses: the :class:`WriteTracker`'s count at that time; None if the tensor cannot be tracked.
        is_read: steps access its ``data`` without writing, so only thorough checks take an access for a change.
    """

    value: Any
    has_copy: bool
    places: list[Place] = field(default_factory=list)
    baseline: Any = None
    mark: tuple[int, ...] = ()
    dtype: Any = None
    accesses: int | None = None
    is_read: bool = False

    @property
    def data(self) -> Any:
        return self.value.detach() if isinstance(self.value, nn.Parameter) else self.value

    @property
    def is_on_host(self) -> bool:
        """Whether comparing it with a copy makes nobody wait for a device."""
        return self.has_copy and getattr(self.value, "is_cpu", True)

    @property
    def is_trusted(self) -> bool:
        """Whether it counts as unchanged while its mark and its accesses are, even in thorough checks."""
        return self.accesses is not None and not self.is_on_host

    def differs(self) -> bool:
        if not self.has_copy and self.dtype != self.value.dtype:  # a cast changes the checksum, but trains nothing
            return False
        return not equal(self.baseline, self.data if self.has_copy else summary_of(self.data))


class LeafWatcher:
    """Keeps a baseline of each, and compares with it only where a cheaper test cannot rule out a change.

    Args:
        module: the user's.
        in_rows: its tensors that are in rows.
        width: numbers in a row.
    """

    def __init__(self, module: nn.Module, in_rows: Sequence[Tensor], width: int) -> None:
        self._frozen = {id(parameter): parameter for parameter in {*module.parameters()}.difference(in_rows)}
        self._copied, self._limit = copied_frozen(module, in_rows, width), MAX_FROZEN_RATIO * width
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
                has_copy = leaf in self._copied if id(leaf) in self._frozen else id(leaf) not in too_many
                self.watches[id(leaf)] = earlier.get(id(leaf)) or Watch(leaf, has_copy)
                self.watches[id(leaf)].places = []
            self.watches[id(leaf)].places.append(place)

    def refresh(self, thorough: bool) -> None:
        """Take a new baseline of whatever may have changed. Never waits for a device."""
        for watch in self.watches.values():
            if watch.is_trusted:
                is_outdated = not self._is_clean(watch, thorough)
            elif watch.baseline is None or (watch.mark and not self._is_clean(watch, thorough)):
                is_outdated = True
            else:
                is_outdated = self._may_differ(watch, thorough) and (not watch.is_on_host or watch.differs())
            if is_outdated:
                self._take_baseline(watch)

    def _take_baseline(self, watch: Watch) -> None:
        value, place = watch.value, watch.places[0]
        if isinstance(value, Tensor):
            is_one_of_many = place.key is None and len(place.store) > LARGE
            is_cheap = watch.is_on_host and is_plain(value) and value.nbytes <= SMALL_BYTES and not is_one_of_many
            is_tracked = not is_cheap and is_plain(value) and not value.is_inference()
            watch.mark, watch.dtype = () if is_cheap else mark(value), value.dtype
            watch.accesses = self._tracker.track(value) if is_tracked else None
        watch.baseline = copied(watch.data) if watch.has_copy else summary_of(watch.data)

    def _is_clean(self, watch: Watch, thorough: bool) -> bool:
        """Whether no write to a tensor has been recorded."""
        if not watch.mark or watch.mark != mark(watch.value):
            return False
        is_counted = watch.accesses is not None and (thorough or not watch.is_read)
        return not is_counted or watch.accesses == self._tracker.accesses(watch.value)

    def _may_differ(self, watch: Watch, thorough: bool) -> bool:
        is_doubted = thorough and (not watch.is_trusted or (watch.has_copy and not self._trusts_tracker))
        return is_doubted or not self._is_clean(watch, thorough)

    def changed(self, thorough: bool) -> list[Watch]:
        """Those that differ from their baselines or have a gradient; if ``thorough``, also by unrecorded writes."""
        found = []
        for watch in self.watches.values():
            has_gradient = is_variable(watch.value) and watch.value.grad is not None
            if watch.baseline is None or not (has_gradient or self._may_differ(watch, thorough)):
                continue
            if has_gradient or watch.differs():
                found.append(watch)
            elif watch.mark and not self._is_clean(watch, thorough):
                watch.is_read = not watch.is_on_host and watch.mark == mark(watch.value)
                self._take_baseline(watch)
        self._trusts_tracker |= bool(self.watches)
        if lost := [watch for watch in found if not watch.has_copy]:
            self._copy_from_twins(lost, found)
        return found

    def _copy_from_twins(self, lost: list[Watch], changed: list[Watch]) -> None:
        """A moving average of a model with a large frozen base began as that base, which still has those values."""
        shapes, others = {watch.value.shape for watch in lost}, {*self.watches.values()}.difference(changed)
        twins = [each.data for each in others if each.places[0].is_frozen and each.value.shape in shapes]
        by_summary = {(twin.shape, twin.dtype, summary_of(twin).item()): twin for twin in twins}
        for watch in lost:
            if (twin := by_summary.get((watch.value.shape, watch.dtype, watch.baseline.item()))) is not None:
                watch.has_copy, watch.baseline = True, copied(twin)

    def verify(self) -> None:
        """Check the tensors that were assumed to be unchanged, and stop tracking until the next refresh.

        Raises:
            ValueError: if one has changed, because clients have then shared it.
        """
        assumed = [watch for watch in self.watches.values() if watch.is_trusted and self._is_clean(watch, True)]
        before = [checksum(watch.baseline) if watch.has_copy else watch.baseline for watch in assumed]
        flags = [checksum(watch.value) != old for watch, old in zip(assumed, before)]
        are_changed = torch.stack([flag.to(flags[0].device) for flag in flags]).tolist() if flags else []  # one wait
        missed = [watch.places[0].name for watch, is_changed in zip(assumed, are_changed) if is_changed]
        self.close()
        if missed:
            raise ValueError(
                f"{missed[0]!r} was modified by an operation that torch does not record, such "
                "as a custom kernel, so clients have shared it. Call torch.autograd.graph.increment_version(tensor) "
                "after the write, or register the tensor as a persistent buffer."
            )

    def close(self) -> None:
        self._tracker.close()
        for watch in self.watches.values():
            watch.accesses = None if watch.accesses is None else -1  # no count equals it


def summary_of(tensor: Tensor) -> Tensor:
    """A scalar that changes with a tensor's values. Sparse tensors and subclasses have no bits to checksum."""
    return checksum(tensor) if is_plain(tensor) else tensor.detach().double().sum()


def is_watchable(leaf: Any) -> bool:
    if getattr(leaf, "is_meta", False):  # a template without values
        return False
    return leaf.flags.writeable if isinstance(leaf, np.ndarray) else not is_lazy(leaf)
