"""Gossip between clients that do not share an initialization."""

from __future__ import annotations

from typing import Any

from torch import Tensor

from lightning_fed.checks import check_flags
from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.federation.plan.randomness import Stream, permutation
from lightning_fed.strategies.gossip.gossip import GossipStrategy
from lightning_fed.topology import Topology, TopologyName


class IndependentGossipStrategy(GossipStrategy):
    """Gossip in which each client starts from its own random model.

    Args:
        topology: the communication topology, or the short name of a topology that needs no arguments.
        independent_init: whether each client shuffles the elements of every parameter tensor before the first round.
            This gives nearly uncorrelated models with the distribution of the module's own random initialization. It
            destroys pretrained weights and structured initializations, such as orthogonal ones.
        **gossip: see :class:`~lightning_fed.strategies.gossip.gossip.GossipStrategy`.
    """

    supports_fault_tolerance = False

    def __init__(
        self, topology: Topology | TopologyName = "ring", *, independent_init: bool = True, **gossip: Any
    ) -> None:
        check_flags(independent_init=independent_init)
        super().__init__(topology=topology, **gossip)
        self.independent_init = independent_init

    def start_round(self, rows: Tensor, buffers: Tensor, exchange: Exchange) -> None:
        if self.independent_init and self.round == 0:
            for client, row in zip(exchange.clients, rows):
                for number, tensor in enumerate(row.split([layer.size for layer in self.federation.layers])):
                    order = permutation(len(tensor), Stream.INITIALIZATION, self.seed, client, number)
                    tensor.copy_(tensor[order.to(tensor.device)])
        super().start_round(rows, buffers, exchange)
