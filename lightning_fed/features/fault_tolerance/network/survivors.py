"""Which ranks of an elastic federation are alive, and which of them leads: logs, validates and saves checkpoints."""

from __future__ import annotations

import logging
import threading
from functools import partial
from typing import Any

from lightning_fed._lightning import rank_zero_only
from lightning_fed.features.fault_tolerance.network.transport import Network

logger = logging.getLogger(__name__)

Leading = tuple[int, bool]  # which rank leads, and whether it has come to the end of the fit
AT_FIRST: Leading = (0, False)


class Survivors:
    """What one rank knows of the others.

    Rank 0 leads at first. Whoever finds the leader silent asks all ranks; the lowest that answers takes over, by an
    atomic exchange in the store, so that all agree on one leader. One that was only slow sees then that it no longer
    leads.

    Args:
        network: of this rank.
        ping_timeout: seconds in which a living rank answers.

    Attributes:
        leader: the rank that leads, as far as this rank knows.
        is_over: whether the leader has come to the end of the fit and is gone; nobody leads any more, also not a
            process that takes the leader's place.
    """

    def __init__(self, network: Network, ping_timeout: float) -> None:
        self.network = network
        self.ping_timeout = ping_timeout
        self.is_over = self._is_done = False
        self._look: threading.Thread | None = None
        self._is_late = False
        self._leading = network.store.value("leader", partial(read_leading, num_ranks=network.num_ranks))
        self._obey(self._leading.compare_set(None, AT_FIRST))
        if network.incarnation > 1 and self._has_ended:
            self._is_late = self.is_over = True
            self._obey((self.leader, True))
        elif network.incarnation > 1 and self.is_leader:
            self._step_aside()

    @property
    def is_leader(self) -> bool:
        return self.leader == self.network.rank and not self._is_late

    def living(self) -> list[int]:
        """The ranks that answer, this one included; waits for the silent ones."""
        return sorted(self.network.ping(range(self.network.num_ranks), self.ping_timeout))

    def update(self) -> None:
        """See whether the leader has changed or is silent, and take over if this rank is the next one."""
        if self.is_over:
            return
        self._obey(self._leading.compare_set(None, AT_FIRST))
        is_silent = not self.is_leader and not self.network.ping([self.leader], self.ping_timeout)
        if is_silent and self._has_ended:
            self.is_over = True
        elif is_silent and self.living()[0] == self.network.rank:
            self._change(self.leader, (self.network.rank, self._is_done))

    def end(self) -> None:
        """This rank has come to the end. If it leads, whoever lags must not, and write over what has been saved.

        One that was slow may see that another rank leads by now.
        """
        self._is_done = True
        self._change(self.network.rank, (self.network.rank, True))

    def hand_over(self, rank: int) -> None:
        """Let another rank lead from now on."""
        self._change(self.network.rank, (rank, False))

    def _step_aside(self) -> None:
        """A process that takes the place of a dead leader knows less than the others, so one of them leads."""
        others = [rank for rank in self.living() if rank != self.network.rank]
        if others:
            self.hand_over(others[0])

    def update_soon(self) -> None:
        """The same on a thread of its own, because to find a leader silent takes as long as two pings."""
        if self._look is None or not self._look.is_alive():
            self._look = threading.Thread(target=self._update_quietly, name="leader", daemon=True)
            self._look.start()

    def finish(self) -> None:
        """Wait for what :meth:`update_soon` has begun."""
        if self._look is not None:
            self._look.join()

    def _update_quietly(self) -> None:
        try:
            self.update()
        except RuntimeError as error:  # which the main thread finds out for itself
            logger.debug("the store is gone: %s", error)

    def _change(self, leader: int, leading: Leading) -> None:
        """In one step, if a rank still leads, and has not come to the end."""
        self._obey(self._leading.compare_set((leader, False), leading))

    def _obey(self, leading: Leading) -> None:
        self.leader, self._has_ended = leading
        # Lightning's loggers and messages ask for "rank zero".
        rank_zero_only.rank = 0 if self.is_leader else max(self.network.rank, 1)  # type: ignore[attr-defined]


def read_leading(value: Any, num_ranks: int) -> Leading:
    """What the store holds.

    Raises:
        TypeError: if it is something else.
        ValueError: the same.
    """
    leader, has_ended = value
    if type(leader) is not int or not 0 <= leader < num_ranks or type(has_ended) is not bool:
        raise ValueError(f"{value!r} does not identify a leader among {num_ranks} ranks")
    return leader, has_ended
