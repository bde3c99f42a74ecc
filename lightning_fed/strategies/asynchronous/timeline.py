"""When clients' work arrives at a server that does not wait, in virtual time: symbols alone, no models.

Every rank computes the same timeline. It is planned ahead, as data loaders ask for it, and saved with what is planned.

Shapes: N = clients.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Any, ClassVar, NamedTuple


class Moment(NamedTuple):
    """The server takes what some clients have trained, and sends them its model, from which they go on.

    Attributes:
        seconds: virtual time.
        clients: who they are, in the order in which they go on.
        began: the version of the server's model from which each of them had begun.
        version: of the server's model until now.
        is_step: the server makes a new version now.
        turns: how often each of them has done its local work.
        is_midway: the clients are in the midst of their work, and only ask for the server's model.
        pair: without a server, the two clients that communicate now, if any do.
    """

    seconds: float
    clients: list[int]
    began: list[int]
    version: int
    is_step: bool
    turns: list[int]
    is_midway: bool = False
    pair: Sequence[int] = ()


class Timeline:
    """Each client's work is taken as soon as it is there, those of equal time by the clients' numbers.

    A round is a stretch in which no client comes twice. So all that is trained in it has begun before it, and can be
    trained side by side.

    Args:
        num_clients: N.
        seconds_of: how long a client takes, from the server's sending its model to the arrival of what it has made.
        per_version: arrivals until the server makes a new version.

    Attributes:
        tau: these seconds of each client; known, as all that follows, when the first round is planned.
        version: of the server's model.
        arrivals: so far.
        began: the version from which each client has begun its present work.
        turns: how often each client does its local work until it is back; 1.
        back_at: when that arrives.
    """

    remembers: ClassVar[Sequence[str]] = ("tau", "version", "arrivals", "began", "turns", "back_at")

    def __init__(self, num_clients: int, seconds_of: Callable[[int], float], per_version: int = 1) -> None:
        self.num_clients, self.seconds_of, self.per_version = num_clients, seconds_of, per_version
        self.tau: list[float] = []
        self.version = self.arrivals = 0
        self.began, self.turns, self.back_at = [0] * num_clients, [1] * num_clients, [0.0] * num_clients
        self._rounds: dict[int, list[Moment]] = {0: []}  # the last one may go on

    def moments(self, round: int) -> list[Moment]:
        """What happens in a round, from 0; it must not be forgotten."""
        if not self.tau:
            self.tau = [self.seconds_of(client) for client in range(self.num_clients)]
            self.back_at = [self.arrival(client, 0.0) for client in range(self.num_clients)]
        while (newest := max(self._rounds)) <= round:
            seen = {client for moment in self._rounds[newest] for client in moment.clients}
            while seen.isdisjoint((moment := self.advance()).clients):
                self._rounds[newest].append(moment)
                seen.update(moment.clients)
            self._rounds[newest + 1] = [moment]
        return self._rounds[round]

    def forget_before(self, round: int) -> None:
        """Drop earlier rounds, which nobody will ask for again."""
        self._rounds = {number: moments for number, moments in self._rounds.items() if number >= round}

    def advance(self) -> Moment:
        """Let time pass until the server acts."""
        now = min(self.back_at)
        self.arrivals += 1
        return self.take(now, [self.back_at.index(now)], self.arrivals % self.per_version == 0)

    def take(self, now: float, clients: list[int], is_step: bool = True) -> Moment:
        """The server takes the work of these clients, which go on."""
        began, turns = [self.began[client] for client in clients], [self.turns[client] for client in clients]
        moment = Moment(now, clients, began, self.version, is_step, turns)
        self.version += is_step
        for client in clients:
            self.began[client], self.back_at[client] = self.version, self.arrival(client, now)
        return moment

    def arrival(self, client: int, now: float) -> float:
        """When the work is there that a client begins now."""
        return now + self.tau[client]

    def state(self) -> dict[str, Any]:
        """For a checkpoint: plain values."""
        rounds = {number: [tuple(moment) for moment in moments] for number, moments in self._rounds.items()}
        return {"rounds": rounds, **{name: getattr(self, name) for name in self.remembers}}

    def load_state(self, state: dict[str, Any]) -> None:
        """Inverse of :meth:`state`."""
        rounds = state["rounds"].items()
        self._rounds = {number: [Moment(*moment) for moment in moments] for number, moments in rounds}
        for name in self.remembers:
            setattr(self, name, state[name])


class Halves(Timeline):
    """In the middle of its work each client asks for the server's newest model; what comes too late is left out.

    Args:
        num_clients: N.
        seconds_of: how long a client takes for its second half, or for all of its work if it does not ask.
        until_it_asks: how long it takes for the first one; None: clients do not ask.
        max_staleness: versions after which the server takes no notice of a client's work.
    """

    remembers = (*Timeline.remembers, "is_second")

    def __init__(
        self,
        num_clients: int,
        seconds_of: Callable[[int], float],
        until_it_asks: Callable[[int], float] | None = None,
        max_staleness: float = math.inf,
    ) -> None:
        super().__init__(num_clients, seconds_of)
        self.until_it_asks, self.max_staleness = until_it_asks, max_staleness
        self.is_second = [until_it_asks is None] * num_clients

    def advance(self) -> Moment:
        now = min(self.back_at)
        client = self.back_at.index(now)
        began, arrives = self.began[client], self.is_second[client]
        self.is_second[client] = not arrives or self.until_it_asks is None
        moment = self.take(now, [client], arrives and self.version - began <= self.max_staleness)
        if not arrives:
            self.began[client] = began  # it goes on with what it has
        return moment._replace(is_midway=not arrives)

    def arrival(self, client: int, now: float) -> float:
        if self.is_second[client] or self.until_it_asks is None:
            return super().arrival(client, now)
        return now + self.until_it_asks(client)


class Windows(Timeline):
    """The server acts at the end of every window of time in which something has arrived.

    Args:
        num_clients: N.
        seconds_of: see :class:`Timeline`.
        window: seconds.
    """

    def __init__(self, num_clients: int, seconds_of: Callable[[int], float], window: float) -> None:
        super().__init__(num_clients, seconds_of)
        self.window = window

    def advance(self) -> Moment:
        end = min(self.back_at)
        return self.take(end, [client for client, back_at in enumerate(self.back_at) if back_at == end])

    def arrival(self, client: int, now: float) -> float:
        return (round(now / self.window) + self.windows_of(client)) * self.window

    def windows_of(self, client: int) -> int:
        """Windows that end while a client works, the last one with it."""
        return math.ceil(self.tau[client] / self.window * (1 - 1e-12))  # 3 * 0.1 is one window of 0.3
