"""The thread on which an elastic federation's messages and timers are handled, one after the other."""

from __future__ import annotations

import heapq
import itertools
import math
import queue
import threading
from collections.abc import Callable

from lightning_fed.features.fault_tolerance.network.links import PeerLost, Received
from lightning_fed.features.fault_tolerance.network.transport import Network

SHORTEST_WAIT = 0.01  # seconds; the network's clock may stand still just before a deadline


class PeerTimer:
    """A callback that is due in the future."""

    def __init__(self, callback: Callable[[], None]) -> None:
        self.callback: Callable[[], None] | None = callback

    def cancel(self) -> None:
        """Forget it."""
        self.callback = None


class PeerEvents(threading.Thread):
    """Handles what arrives from other ranks and what is due, while the main thread trains.

    Args:
        network: whose inbox it empties.

    Attributes:
        after_each: called after every handled message, call or timer.
        failure: what a handler has raised, if one has; nothing is handled after that.
        on_loss: told of a rank to or from which a link has broken.
        changed: notified after every handled message, call or timer, and by a failure.
    """

    def __init__(self, network: Network) -> None:
        super().__init__(name="peer-events", daemon=True)
        self.network = network
        self.failure: BaseException | None = None
        self.changed = threading.Condition()
        self.after_each: Callable[[], None] = lambda: None
        self.on_loss: Callable[[int], None] = lambda rank: None
        self._handlers: dict[str, Callable[[Received], None]] = {}
        self._timers: list[tuple[float, int, PeerTimer]] = []
        self._count = itertools.count()
        self._stopped = False
        self._backlog: list[Received] | None = None

    def on(self, kind: str, handler: Callable[[Received], None]) -> None:
        """Handle messages whose header has this ``kind``; before :meth:`handle_all`."""
        self._handlers[kind] = handler

    def start_early(self) -> None:
        """Start before all handlers are known; messages that have none wait for :meth:`handle_all`."""
        self._backlog = []
        self.start()

    def handle_all(self) -> None:
        """All handlers are known: start the thread, or handle what has waited for them."""
        if self.is_alive():
            self.call(self._handle_backlog)
        else:
            self.start()

    def _handle_backlog(self) -> None:
        backlog, self._backlog = self._backlog or [], None
        for message in backlog:
            self._dispatch(message)

    def call(self, callback: Callable[[], None]) -> None:
        """Run something on this thread, soon; from any thread."""
        self.network.inbox.put(Received(self.network.rank, {"kind": "call", "callback": callback}, []))

    def call_later(self, seconds: float, callback: Callable[[], None]) -> PeerTimer:
        """Run something on this thread when so many seconds have passed; from this thread only."""
        timer = PeerTimer(callback)
        heapq.heappush(self._timers, (self.network.clock() + seconds, next(self._count), timer))
        return timer

    def wait_for(self, condition: Callable[[], bool], timeout: float | None = None) -> bool:
        """Wait, on another thread, until something that is handled here has made a condition true.

        Args:
            condition: is evaluated while nothing is handled.
            timeout: seconds on the network's clock; None for no limit.

        Returns:
            whether it became true in time.

        Raises:
            RuntimeError: if a handler has failed.
        """
        deadline = self.network.clock() + (math.inf if timeout is None else timeout)
        with self.changed:
            while not (met := self.failure is not None or condition()) and (wait := self._until(deadline)) != 0:
                self.changed.wait(wait)
        if isinstance(self.failure, ConnectionError):  # which names the cause and the fix
            raise self.failure
        if self.failure is not None:
            raise RuntimeError(
                f"rank {self.network.rank} cannot continue without its peers: {self.failure}"
            ) from self.failure
        return met

    def stop(self) -> None:
        """End the thread, and wait for that."""
        self.call(self._stop)
        self.join()

    def run(self) -> None:
        try:
            while not self._stopped:
                self._handle_next()
        except BaseException as failure:
            with self.changed:
                self.failure = failure
                self.changed.notify_all()

    def _until(self, deadline: float) -> float | None:
        """How long to wait before reading the clock again: 0 after the deadline, and None if there is none."""
        if (remaining := deadline - self.network.clock()) <= 0:
            return 0
        return None if remaining == math.inf else max(remaining, SHORTEST_WAIT)

    def _handle_next(self) -> None:
        """One message; or one timer, if there is no message.

        Messages first: a process that was stopped for a while finds answers in its inbox that came in time.
        """
        due = self._timers[0][0] if self._timers else math.inf
        wait = self._until(due)
        try:
            message = self.network.inbox.get(timeout=wait) if wait != 0 else self.network.inbox.get_nowait()
        except queue.Empty:
            message = None
        if self.network.clock() < due and message is None:  # in this order: a failed network's clock raises the cause
            return
        with self.changed:
            if message is None:
                timer = heapq.heappop(self._timers)[2]
                callback, timer.callback = timer.callback, None
                if callback is not None:
                    callback()
            elif isinstance(message, PeerLost):
                self.on_loss(message.rank)
            else:
                self._dispatch(message)
            self.after_each()
            self.changed.notify_all()

    def _dispatch(self, message: Received) -> None:
        kind = message.header["kind"] if isinstance(message.header.get("kind"), str) else ""
        if message.sender == self.network.rank:
            if kind == "call":
                message.header["callback"]()
            else:
                self._handlers[kind](message)
        elif kind in self._handlers:
            try:
                self._handlers[kind](message)
            except (ArithmeticError, AttributeError, LookupError, TypeError, ValueError) as error:
                # What another rank sends must not end this one.
                self.network.signatures.refuse(f"a message {kind!r} of rank {message.sender}: {error!r}")
        elif self._backlog is not None:
            self._backlog.append(message)

    def _stop(self) -> None:
        self._stopped = True
