"""What the fault-tolerant protocol needs from a transport: ``PeerNetwork`` is direct, ``HubNetwork`` uses a hub."""

from __future__ import annotations

import math
import queue
import threading
import time
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Protocol

from torch import Tensor

from lightning_fed.features.fault_tolerance.network.contents import Contents
from lightning_fed.features.fault_tolerance.network.links import Inbox
from lightning_fed.features.sites.store.secret import Signatures
from lightning_fed.features.sites.waiting import WaitReporter

Report = Callable[[Iterable[int]], None]


class Value[T](Protocol):
    """One JSON value in a store. None stands for a value that was never written."""

    def get(self) -> T | None: ...

    def set(self, value: T) -> None: ...

    def compare_set(self, expected: T | None, desired: T) -> T:
        """Write if the current value is the expected one, and return the value afterwards."""


class Store(Protocol):
    """Small values and counters that outlive every rank. Calls raise a RuntimeError if the store is gone."""

    def value[T](self, key: str, read: Callable[[Any], T], *, owner: int | None = None) -> Value[T]:
        """A value that any rank writes, or only ``owner``. ``read`` raises TypeError or ValueError if it is invalid."""

    def add(self, key: str, amount: int) -> int:
        """Add to a counter, and return its new value."""

    def clone(self) -> Store:
        """The same store, for another thread."""

    def seal(self, place: str, value: Any) -> Any:
        """Wrap a JSON value so that other ranks can pass it on, but not change it or use it in another place."""

    def unseal(self, rank: int, place: str, sealed: Any) -> Any:
        """Return the value that a rank has sealed, or raise a TypeError or ValueError."""


class Network(ABC):
    """One rank's connection to the others during a fit.

    Messages to a rank arrive in order, those of ``note`` and those of ``send`` each among themselves. A message that
    cannot be delivered is lost.

    Attributes:
        others: all ranks but this one.
        inbox: the ``Received`` messages and ``PeerLost`` events.
        incarnation: 1 in the first process of this rank, 2 after it was restarted, and so on.
        signatures: counts and reports what was refused.
        most_bytes: of tensors in one message; a larger one is refused.
        contents: checks the tensors that were received.
        wire_bytes: of the tensors that this rank has sent.
        has_linked: whether tensors are known to reach another rank.
        needs_link_check: whether ranks that reach the store may still be unable to reach each other.
        reports_waits: whether long waits are printed, as at sites.
    """

    incarnation: int
    signatures: Signatures
    store: Store
    wire_bytes = 0

    def __init__(self, rank: int, num_ranks: int, send_timeout: float, connect_timeout: float) -> None:
        if not 0 <= rank < num_ranks:
            raise ValueError(f"rank {rank} of {num_ranks} ranks.")
        self.rank, self.num_ranks = rank, num_ranks
        self.send_timeout, self.connect_timeout = send_timeout, connect_timeout
        self.inbox: Inbox = queue.SimpleQueue()
        self.most_bytes = math.inf
        self.contents = Contents()
        self.has_linked = self.needs_link_check = self.reports_waits = self._closed = False
        self.others = {*range(num_ranks)} - {rank}
        self._lock = threading.RLock()
        self._changed = threading.Condition(self._lock)
        self._unsettled: Counter[int] = Counter()

    @abstractmethod
    def note(self, rank: int, header: dict[str, Any]) -> None:
        """Send a small message. It waits for a rank that has not started, but not for the successor of a dead one."""

    @abstractmethod
    def send(self, rank: int, header: dict[str, Any], tensors: Sequence[Tensor]) -> None:
        """Copy and send tensors without waiting. If they may have been lost, a ``PeerLost`` arrives."""

    @abstractmethod
    def ping(self, ranks: Iterable[int], timeout: float) -> set[int]:
        """Return the ranks that have this network open and answer in time, whatever else they are doing."""

    @abstractmethod
    def close(self) -> None:
        """Stop answering, and end all threads. May be called again."""

    def subnetwork(self, name: str) -> Network:
        """Open another network of the same ranks, with its own messages and keys. It may outlive this one."""
        network = self._open_subnetwork(name)
        network.reports_waits = self.reports_waits
        return network

    def is_sending(self, rank: int) -> bool:
        """Whether a message of ``send`` to a rank has been neither received nor lost so far."""
        with self._lock:
            return self._unsettled[rank] > 0

    def flush(self, timeout: float) -> bool:
        """Wait until each message of ``send`` has been received or lost, and return whether that was in time."""
        with self._changed:
            return self._changed.wait_for(lambda: not any(self._unsettled.values()), timeout)

    def is_revoked(self, rank: int) -> bool:
        """Whether a rank is no longer allowed to connect."""
        return False

    def clock(self) -> float:
        """Seconds, for every deadline after which another rank is given up."""
        return time.monotonic()

    @contextmanager
    def waiting(self, timeout: float = math.inf, setting: str = "timeout") -> Iterator[Report]:
        """Yield a function that a polling loop calls with the ranks it awaits, so that a long wait is reported."""
        with WaitReporter(self.rank, timeout, setting, self._explain) as reporter:
            yield reporter.update if self.reports_waits else lambda ranks: None

    @abstractmethod
    def _open_subnetwork(self, name: str) -> Network: ...

    def _explain(self, rank: int) -> str:
        return ""

    def _check(self, rank: int) -> None:
        if not 0 <= rank < self.num_ranks:
            raise ValueError(f"there is no rank {rank} among {self.num_ranks} ranks.")
        if self._closed:
            raise RuntimeError("the network of this rank has been closed.")

    def _settle(self, rank: int, messages: int) -> None:
        with self._changed:
            self._unsettled[rank] -= messages
            self._changed.notify_all()
