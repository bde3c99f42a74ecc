"""The base of asynchronous gossip: a sequence of events, each of which involves one or two clients.

The events do not depend on models, so they are planned first. Clients then train just before their results are needed.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Sequence
from typing import Any, ClassVar, Literal, override

import numpy as np
from torch import Tensor

from lightning_fed.checks import check_kinds, given
from lightning_fed.federation.algorithm import RoundFacts
from lightning_fed.federation.checks.settings import check_undecided
from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.federation.plan.virtual_clock import VirtualClock
from lightning_fed.federation.strategy import FederatedStrategy
from lightning_fed.strategies.asynchronous.asynchronous import ByArrival
from lightning_fed.strategies.asynchronous.timeline import Moment, Timeline
from lightning_fed.topology import Topology, TopologyName, as_topology, static_neighbors


class EventGossipStrategy(FederatedStrategy):
    """Base class for gossip without synchronization. A round is a run of events in which no client trains twice.

    Args:
        topology: a static, undirected topology, or its short name.
        clock: the virtual clock; by default ``VirtualClock()``, on which all clients are equally fast.
        rounds_per_epoch: rounds in one Lightning epoch; by default as many as the largest shard needs for one pass.
        **federation: see :class:`~lightning_fed.federation.strategy.FederatedStrategy`.
    """

    shared: ClassVar[Sequence[str]] = ("timeline",)
    timeline: Timeline
    _has_stateful_clients = True

    def __init__(
        self,
        topology: Topology | TopologyName = "ring",
        *,
        clock: VirtualClock | None = None,
        rounds_per_epoch: int | Literal["pass"] = "pass",
        **federation: Any,
    ) -> None:
        check_undecided(federation, participation="the events determine which clients take part")
        check_kinds(VirtualClock, **given(clock=clock))
        super().__init__(
            participation=ByArrival(self),
            clock=clock or VirtualClock(),
            rounds_per_epoch=rounds_per_epoch,
            **federation,
        )
        self.topology = as_topology(topology)

    @abstractmethod
    def new_timeline(self) -> Timeline:
        """Create the schedule of events."""

    @property
    def events(self) -> list[Moment]:
        """Those of the current round, in order."""
        return self.timeline.moments(self.round)

    @property
    def time_unit(self) -> float:
        """The virtual seconds per unit of the timeline."""
        return 1.0

    def compute_seconds(self, client: int) -> float:
        """The virtual seconds that a client's local work takes."""
        assert self.clock is not None
        steps = self.sampler.work.optimizer_steps_per_phase(self.sampler.sizes[client])
        return self.clock.compute_seconds(client, steps)

    def slots_of(self, clients: Sequence[int]) -> list[int]:
        """The row numbers of those clients that are on this rank."""
        return [self.bank.slot(client) for client in clients if client in self.bank.clients]

    def meet(self, rows: Tensor, event: Moment, a: float = 0.5) -> None:
        """``x_i <- (1 - a) x_i + a x_j`` for both clients of an event's pair, if it has one."""
        if event.pair:
            self.exchange.pair_(rows, [(event.pair[0], event.pair[1])], a)

    @override
    def setup_distributed(self) -> None:
        super().setup_distributed()
        self.exchange.clock = None  # the timeline has the times
        self.neighbors = static_neighbors(self.topology, self.num_clients, type(self).__name__)

    def setup_algorithm(self, rows: Tensor, exchange: Exchange) -> None:
        self.timeline = self.new_timeline()

    def start_round(self, rows: Tensor, buffers: Tensor, exchange: Exchange) -> None:
        self.timeline.forget_before(self.round - 1)

    def pass_time(self, clock: VirtualClock, cohort: np.ndarray, local_steps: np.ndarray) -> None:
        unit = self.time_unit
        for event in self.events:
            clock.now[[*event.clients, *event.pair]] = unit * event.seconds
        clock.training_seconds += sum(map(clock.compute_seconds, cohort.tolist(), local_steps.tolist()))

    def mix_buffers(self, buffers: Tensor, exchange: Exchange) -> None:
        """Each pair averages its float buffers as they are after the round's local steps."""
        for event in self.events:
            self.meet(buffers, event)

    def round_facts(self, round: int) -> RoundFacts:
        return RoundFacts({"pair_events": sum(bool(event.pair) for event in self.timeline.moments(round))})
