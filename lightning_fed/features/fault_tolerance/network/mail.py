"""What a rank of an elastic federation has heard, whom it takes for dead, and what it agrees on with another one."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from lightning_fed.features.fault_tolerance.network.links import Received
from lightning_fed.features.fault_tolerance.network.peers import Peers
from lightning_fed.features.fault_tolerance.network.transport import Network

Step = tuple[int, int]
Entry = tuple[Step, str, Step]
BEFORE_ALL: Step = (-1, -1)
BOTH, BROKEN = "both", "broken"
NOTHING: Entry = (BEFORE_ALL, "", BEFORE_ALL)
# How many steps of one rank wait here for this one, which is behind; no rank is ever so far ahead.
MOST_STEPS = 16
# How many times within the ping timeout a rank that waits looks whether the others live.
POLLS = 2


class PeerMail:
    """Messages by kind and step, until the main thread needs them.

    The thread of the events writes; the main thread reads under ``events.changed``.

    Args:
        peers: of this rank.

    Attributes:
        suspects: ranks that were silent when last asked, and have said nothing since.
        lost: ranks to or from which a link has broken, until the main thread forgets it.
        cut_off: ranks to or from which a link has broken, and from which no tensor has come since. Nobody waits for
            them again, but what they should get is still sent, as soon as a link can be made.
        messages: what has come, by sender.
        round: whose communication this rank has begun last.
    """

    def __init__(self, peers: Peers) -> None:
        self.network, self.events, self.survivors = peers.network, peers.events, peers.survivors
        self.suspects: set[int] = set()
        self.lost: set[int] = set()
        self.cut_off: set[int] = set()
        self.messages: dict[tuple[str, Step], dict[int, Received]] = {}
        self._news: set[int] = set()
        self.round, self._stops = -1, peers.stops
        self.events.on_loss = self._on_loss

    @property
    def look_interval(self) -> float:
        """Seconds of silence after which a rank that waits should ask whether the others live."""
        return self.survivors.ping_timeout / POLLS

    def heard(self, message: Received) -> None:
        """Somebody lives."""
        self.suspects.discard(message.sender)
        if message.tensors:  # else it may have come through the store
            self.cut_off.discard(message.sender)
        self._news.add(message.sender)

    def keep(self, message: Received) -> None:
        """Keep a message for its step.

        Raises:
            ValueError: if too many of its sender wait already.
        """
        self.heard(message)
        kind, step = message.header["kind"], step_of(message)
        waiting = [key for key in self.messages if key[0] == kind and message.sender in self.messages[key]]
        if len(waiting) >= MOST_STEPS and (kind, step) not in waiting:
            raise ValueError(f"{MOST_STEPS} steps before {step} are already queued")
        self.messages.setdefault((kind, step), {})[message.sender] = message

    def beyond(self, kind: str, step: Step) -> set[int]:
        """The ranks that have sent something for a later step; one that was resumed there sends nothing for this."""
        return {rank for key, senders in self.messages.items() if key[0] == kind and key[1] > step for rank in senders}

    def forget_before(self, kind: str, step: Step) -> None:
        """Drop the messages of earlier steps."""
        for old in [key for key in self.messages if key[0] == kind and key[1] < step]:
            del self.messages[old]

    def await_news(self, timeout: float) -> set[int]:
        """Wait for a message or a loss; returns the ranks of which there is news since the last call."""
        self.events.wait_for(lambda: bool(self._news), max(timeout, 0))
        with self.events.changed:
            news, self._news = self._news, set()
        return news

    def look_after(self, ranks: Iterable[int]) -> None:
        """Ask ranks whether they live, and suspect those that do not answer or have stopped before this round."""
        asked = set(ranks)
        silent = asked - self.network.ping(asked, self.survivors.ping_timeout)
        with self.events.changed:
            self.suspects |= silent | self._stops.before_round(self.round)

    def _on_loss(self, rank: int) -> None:
        if rank == self.network.rank:
            raise RuntimeError("the store of the federation is gone")
        self.lost.add(rank)
        self.cut_off.add(rank)
        self._news.add(rank)


def step_of(message: Received) -> Step:
    """The step that a message belongs to."""
    round, number = message.header["step"]
    return int(round), int(number)


class PairRecord:
    """What the store says of one pair of ranks: a single key, which either of them changes atomically.

    It holds ``(step, state, last)``: the newest step of which either has spoken, its state, and the last step that took
    place. The state is the rank that has the other's rows, ``"both"`` when both have, or ``"broken"`` when one has
    given up waiting. ``last`` is for a rank that slept after it had spoken, while the other one went on.

    Args:
        network: of this rank.
        peer: the other one.
    """

    def __init__(self, network: Network, peer: int) -> None:
        self.network, self.peer = network, peer
        self._entry = network.store.value(f"pair/{min(network.rank, peer)}-{max(network.rank, peer)}", read_entry)
        self._spoke_of = BEFORE_ALL

    def newest_step(self) -> Step:
        """The newest step of which either rank has spoken."""
        return (self._entry.get() or NOTHING)[0]

    def settle(self, step: Step, has_rows: bool, gives_up: bool) -> bool | None:
        """Say what this rank knows of a step, and hear whether the exchange has taken place.

        Args:
            step: this rank's present one.
            has_rows: whether the other's rows are here.
            gives_up: whether this rank waits no longer.

        Returns:
            True: both ranks have each other's rows. False: at least one has gone on without the other's. None: not
            settled yet.
        """
        entry = self._entry.get()
        while True:
            newest, state, last = entry or NOTHING
            if newest > step:  # the other has gone on
                return last == step == self._spoke_of
            if newest < step:
                state = ""
            if state == BROKEN:
                return False
            if state == BOTH:
                return self._spoke_of == step  # else this process was started after the exchange
            was_restarted = state == str(self.network.rank) and self._spoke_of != step
            if gives_up or was_restarted:
                state = BROKEN
            elif has_rows and state != str(self.network.rank):
                state = BOTH if state else str(self.network.rank)
            else:
                return None
            proposal = (step, state, step if state == BOTH else last)
            found = self._entry.compare_set(entry, proposal)
            if found == proposal:
                self._spoke_of = step
                if state in (BOTH, BROKEN):
                    self.network.note(self.peer, {"kind": "settled"})
            entry = found


def read_entry(value: Any) -> Entry:
    """What a pair's key holds.

    Raises:
        TypeError: if it is something else.
        ValueError: the same.
    """
    (round, number), state, (last_round, last_number) = value
    if not all(type(part) is int for part in (round, number, last_round, last_number)) or not isinstance(state, str):
        raise ValueError(f"{value!r} is not a valid entry for a pair of ranks")
    return (round, number), state, (last_round, last_number)
