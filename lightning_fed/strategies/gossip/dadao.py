"""DADAO: decoupled accelerated decentralized asynchronous optimization (Nabli, Oyallon; ICML 2023)."""

from typing import Any

import torch
from torch import Tensor

from lightning_fed.checks import check_numbers
from lightning_fed.federation.checks.settings import check_undecided
from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.strategies.gossip.continuized import ContinuizedStrategy
from lightning_fed.topology import Topology, TopologyName


class DADAOStrategy(ContinuizedStrategy):
    """Accelerated asynchronous gossip for smooth, strongly convex losses, with gradients and exchanges at random times.

    The method sets its own step sizes. The module's optimizer must be SGD without momentum; its learning rate cancels,
    and its weight decay is part of the loss.

    Args:
        topology: a static, undirected topology, or its short name.
        mu: a lower bound on the strong convexity of every client's loss, such as the weight decay of a convex model.
        smoothness: L, an upper bound on the curvature of every client's loss. The step size is ``1 / (4 L)``.
        **events: see :class:`~lightning_fed.strategies.gossip.events.EventGossipStrategy`.
    """

    def __init__(
        self, topology: Topology | TopologyName = "ring", *, mu: float = 0.01, smoothness: float = 10.0, **events: Any
    ) -> None:
        check_numbers("(0, inf)", mu=mu, smoothness=smoothness)
        if mu > smoothness:
            raise ValueError(f"mu={mu} exceeds smoothness={smoothness}, which no loss allows. Lower mu.")
        check_undecided(events, local_steps="an event takes one gradient")
        super().__init__(topology=topology, local_steps=1, **events)
        self.mu, self.smoothness = mu, smoothness

    def mix(self, rows: Tensor, exchange: Exchange) -> None:
        k, gradients = self.constants, self.gradients(rows)
        messages = torch.empty_like(self.v[:, 0])
        for event in self.events:
            self.advance(event)
            for slot in gradients.keys() & self.slots_of(event.clients):
                x, x_tilde, _, y_tilde, _, _ = self.v[slot]
                r = gradients[slot] - k.nu * x - y_tilde
                x -= k.gamma * r
                x_tilde -= k.gamma_tilde * r
                y_tilde += (1 + k.delta) * r
            for slot in self.slots_of(event.pair):
                _, _, y, _, z, _ = self.v[slot]
                messages[slot] = y + z
            self.meet(messages, event, a=1.0)  # a swap
            for slot in self.slots_of(event.pair):
                _, _, y, _, z, z_tilde = self.v[slot]
                p = y + z - messages[slot]
                z -= p / 2
                z_tilde -= k.beta_tilde * p
            for slot in self.slots_of([*event.clients, *event.pair]):
                rows[slot] = self.v[slot, 0]
