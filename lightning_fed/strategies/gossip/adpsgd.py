"""AD-PSGD: asynchronous decentralized parallel SGD (Lian, Zhang, Zhang, Liu; ICML 2018)."""

from __future__ import annotations

from typing import Any

from torch import Tensor

from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.strategies.asynchronous.timeline import Timeline
from lightning_fed.strategies.gossip.events import EventGossipStrategy
from lightning_fed.strategies.gossip.timelines import Meetings
from lightning_fed.topology import Topology, TopologyName


class ADPSGDStrategy(EventGossipStrategy):
    """Each client trains at its own pace, averages with a random neighbor, and then applies its update.

    A client computes its update from ``x_hat``, the model that it had when it began. Neighbors may have averaged with
    it since, so the update can be stale.

    Args:
        topology: a static, undirected topology, or its short name.
        local_steps: optimizer steps per update; the paper takes one. None trains for ``local_epochs``.
        **events: see :class:`~lightning_fed.strategies.gossip.events.EventGossipStrategy`.
    """

    own = ("x_hat", "x")  # x holds the model while the client's row trains
    x_hat: Tensor
    x: Tensor

    def __init__(
        self, topology: Topology | TopologyName = "ring", *, local_steps: int | None = 1, **events: Any
    ) -> None:
        super().__init__(topology=topology, local_steps=local_steps, **events)

    def new_timeline(self) -> Timeline:
        return Meetings(self.neighbors, self.seed, self.compute_seconds, self.transfer_seconds)

    def transfer_seconds(self, sender: int, receiver: int) -> float:
        """The virtual seconds that a model takes between two clients."""
        assert self.clock is not None
        return self.clock.transfer_seconds(sender, receiver, self.exchange.message_bytes(self.federation.rows))

    def setup_algorithm(self, rows: Tensor, exchange: Exchange) -> None:
        super().setup_algorithm(rows, exchange)
        self.x_hat.copy_(rows)

    def start_round(self, rows: Tensor, buffers: Tensor, exchange: Exchange) -> None:
        super().start_round(rows, buffers, exchange)
        slots = self.slots_of(self.cohort.tolist())
        self.x[slots] = rows[slots].to(self.x)
        rows[slots] = self.x_hat[slots].to(rows)

    def starts(self, rows: Tensor) -> Tensor:
        return self.x_hat.to(rows)

    def mix(self, rows: Tensor, exchange: Exchange) -> None:
        updates = {slot: rows[slot] - self.x_hat[slot] for slot in self.federation.contributing_slots}
        slots = self.slots_of(self.cohort.tolist())
        rows[slots] = self.x[slots].to(rows)
        for event in self.events:
            self.meet(rows, event)
            for slot in self.slots_of(event.clients):
                rows[slot] += updates.get(slot, 0)  # a dropped client has none
                self.x_hat[slot] = rows[slot]

    def overwrite(self, changed: Tensor, model: Tensor) -> None:
        self.federation.state.overwrite("x_hat", changed, model)
