"""Hands the minibatches of a source to the clients that read it."""

from __future__ import annotations

from collections.abc import Container, Mapping, Sequence
from itertools import count
from typing import TYPE_CHECKING, Any, NamedTuple

from lightning_fed.federation.plan.local_work import LocalWork
from lightning_fed.federation.plan.sources.loaders import batch_size_of

if TYPE_CHECKING:
    from lightning_fed.federation.plan.sources.source import Source

Share = tuple[Any, float]  # a rank's minibatch, and its weight among the ranks of the client


class Position(NamedTuple):
    """A pass of the source, the minibatches taken from it, the feed's offset and ``last``, and its largest offset."""

    number: int
    taken: int
    offset: int
    last: dict[int, int] | None = None
    reached: int = 0


class Feed:
    """A source and its clients: one client for its own loader, several for a shared stream.

    With ``local_epochs``, minibatch k of every pass belongs to client k mod N, and those of idle clients are skipped.
    With ``local_steps``, consecutive minibatches go to the clients that train, so none is skipped.
    After a fit has stopped within a round, later rounds begin where each client stopped, not at the start of a pass.

    Attributes:
        length: minibatches per pass, counting those of one client's ranks as one.
        is_truncated: ``limit_train_batches`` ends each pass early.
        offset: minibatches read in the current phase, or since the start of the round in which a fit stopped.
        last: after such a stop, the offset of the last minibatch that each client has received or skipped.
    """

    def __init__(self, source: Source, clients: range, work: LocalWork) -> None:
        self.source, self.clients, self.work = source, clients, work
        self.length, self.is_truncated, self.offset = 1, False, 0
        self.last: dict[int, int] | None = None
        # Clients with fewer minibatches start their next local epoch earlier, so the others' minibatches wait here.
        self._waiting: dict[int, tuple[Position, Share]] = {}
        self._reached = 0  # the offset of the interrupted run, which resumes at the first waiting minibatch

    def read(self, step: int, active: Sequence[int], cohort: Container[int]) -> dict[int, Share]:
        """The minibatches of the clients that train in a step of the phase, on any rank; ``cohort`` trains in any."""
        if self.work.local_steps is not None:
            return {client: self._next() for client in active}
        if self.last is not None:
            return self._read_on(self.last, active, cohort)
        if step == 0:
            while self.offset < self._reached:
                self._next()
            if self.offset % self.length or (self.offset and self.is_truncated):
                self.source.restart()
            self.offset, self._reached, self._waiting = 0, 0, {}
        wanted = {client: self._offset_of(client, step) for client in active}
        for offset in range(self.offset, max(wanted.values()) + 1):
            entry = self._here(), self._next()
            owner = self._owner(offset)
            if owner in wanted and offset >= wanted[owner]:
                self._waiting[offset] = entry
        return {client: self._waiting.pop(offset)[1] for client, offset in wanted.items()}

    def _read_on(self, last: dict[int, int], active: Sequence[int], cohort: Container[int]) -> dict[int, Share]:
        shares = {}
        for client in active:
            wanted = next(offset for offset in count(last[client] + 1) if self._owner(offset) == client)
            for offset in range(self.offset, wanted + 1):
                entry = self._here(), self._next()
                if offset > last[self._owner(offset)]:  # a resumed feed reads some again
                    self._waiting[offset] = entry
            last[client], shares[client] = wanted, self._waiting.pop(wanted)[1]
        for offset in [offset for offset in self._waiting if self._owner(offset) not in cohort]:
            last[self._owner(offset)] = offset
            del self._waiting[offset]
        return shares

    def stop(self, steps: Mapping[int, int]) -> None:
        """Let later rounds continue from here: the fit ends in a round in which the clients took these ``steps``."""
        if self.work.local_steps is not None or self.work.most is not None or self.is_truncated:
            return  # it reads on anyway, or `limit_train_batches` asks for a new pass in each epoch
        if self.last is None and any(steps.get(client) for client in self.clients):
            self.last = {
                client: self._offset_of(client, steps[client] - 1) if steps.get(client) else self.offset - 1
                for client in self.clients
            }

    def next_pass(self) -> Feed:
        """A feed that begins with the source's next pass, and leaves this one's position alone."""
        feed = Feed(self.source.next_pass(), self.clients, self.work)
        feed.length, feed.is_truncated = self.length, self.is_truncated
        return feed

    @property
    def position(self) -> Position:
        """Before the first minibatch that no client has received yet."""
        first = self._waiting[min(self._waiting)][0] if self._waiting else self._here()
        return first._replace(last=self.last and dict(self.last), reached=max(self.offset, self._reached))

    def state_dict(self, earlier: Position | None = None) -> dict[str, Any]:
        """The current position, or an earlier one, as plain values."""
        number, taken, offset, last, reached = earlier or self.position
        state = {**self.source.state_dict(number, taken, may_ask_loader=earlier is None), "offset": offset}
        state |= {"reached": reached} if reached > offset else {}
        return state if last is None else {**state, "last": last}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Go to a saved position."""
        self.source.load_state_dict(state)
        self.offset, self._reached, self._waiting = state["offset"], state.get("reached", 0), {}
        self.last = dict(state["last"]) if "last" in state else None

    def _here(self) -> Position:
        return Position(self.source.number, self.source.index, self.offset)

    def _owner(self, offset: int) -> int:
        return self.clients[offset % self.length % len(self.clients)]

    def _offset_of(self, client: int, step: int) -> int:
        own = range(client - self.clients.start, self.length, len(self.clients))
        return step // len(own) * self.length + own[step % len(own)]

    def _next(self) -> Share:
        batches, replica = self.source.read(self.work.ranks_per_client), self.work.replica
        self.offset += 1
        if replica >= len(batches):  # its peers wait for a gradient
            return batches[0], 0.0
        if len(batches) == 1:
            return batches[0], 1.0
        return batches[replica], batch_size_of(batches[replica]) / sum(map(batch_size_of, batches))
