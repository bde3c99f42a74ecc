"""Hands the minibatches of a source to the clients that read it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from lightning_fed.federation.plan.local_work import LocalWork
from lightning_fed.federation.plan.sources.loaders import batch_size_of
from lightning_fed.federation.plan.sources.source import Source

Share = tuple[Any, float]  # a rank's minibatch, and its weight among the ranks of the client


class Position(NamedTuple):
    """A pass of the source, the minibatches taken from it, and the feed's offset."""

    number: int
    taken: int
    offset: int


class Feed:
    """A source and its clients: one client for its own loader, several for a shared stream.

    With ``local_epochs``, minibatch k of every pass belongs to client k mod N, and those of idle clients are skipped.
    With ``local_steps``, consecutive minibatches go to the clients that train, so none is skipped.

    Attributes:
        length: minibatches per pass, counting those of one client's ranks as one.
        is_truncated: ``limit_train_batches`` ends each pass early.
        offset: minibatches read in the current phase.
    """

    def __init__(self, source: Source, clients: range, work: LocalWork) -> None:
        self.source, self.clients, self.work = source, clients, work
        self.length, self.is_truncated, self.offset = 1, False, 0
        # Clients with fewer minibatches start their next local epoch earlier, so the others' minibatches wait here.
        self._waiting: dict[int, tuple[Position, Share]] = {}

    def read(self, step: int, active: Sequence[int]) -> dict[int, Share]:
        """The minibatches of the clients that train in a step of the phase, on any rank."""
        if self.work.local_steps is not None:
            return {client: self._next() for client in active}
        if step == 0:
            if self.offset % self.length or (self.offset and self.is_truncated):
                self.source.restart()
            self.offset, self._waiting = 0, {}
        wanted = {client: self._offset_of(client, step) for client in active}
        for offset in range(self.offset, max(wanted.values()) + 1):
            entry = self._here(), self._next()
            owner = self.clients[offset % self.length % len(self.clients)]
            if owner in wanted and offset >= wanted[owner]:
                self._waiting[offset] = entry
        return {client: self._waiting.pop(offset)[1] for client, offset in wanted.items()}

    @property
    def position(self) -> Position:
        """Before the first minibatch that no client has received yet."""
        return self._waiting[min(self._waiting)][0] if self._waiting else self._here()

    def state_dict(self, earlier: Position | None = None) -> dict[str, Any]:
        """The current position, or an earlier one, as plain values."""
        number, taken, offset = earlier or self.position
        return {**self.source.state_dict(number, taken, may_ask_loader=earlier is None), "offset": offset}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Go to a saved position."""
        self.source.load_state_dict(state)
        self.offset, self._waiting = state["offset"], {}

    def _here(self) -> Position:
        return Position(self.source.number, self.source.index, self.offset)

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
