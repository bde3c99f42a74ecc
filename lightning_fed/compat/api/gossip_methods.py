"""The former ``strategies.gossip_methods``: gossip steps as objects that a custom strategy calls.

Each runs the update of the strategy that replaced it.
"""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import numpy as np
from torch import Tensor

from lightning_fed import strategies
from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.federation.exchange.public_copies import PublicCopies
from lightning_fed.strategies.gossip.tracking import Trackers

Weights = Callable[[int], np.ndarray]
Proximal = Callable[[Tensor], None]


class GossipMethod:
    replaced_by = "lightning_fed.GossipStrategy"

    def __init__(self, weights: Weights, gossip_steps: int) -> None:
        self.weights, self.sparse_weights, self.gossip_steps = weights, weights, gossip_steps
        self._strategy: Any = getattr(strategies, self.replaced_by.rpartition(".")[2])
        self._copies: dict[str, PublicCopies] = {}

    def mix(self, rows: Tensor, exchange: Exchange, round: int) -> None:
        for step in range(round * self.gossip_steps, (round + 1) * self.gossip_steps):
            self._strategy.gossip(self, rows, exchange, step)

    def average(self, rows: Tensor, exchange: Exchange, step: int) -> None:
        exchange.mix_(rows, self.weights(step))

    def directions(self, gradients: Tensor, exchange: Exchange, round: int) -> Tensor:
        return gradients

    def measure(self, exchange: Exchange) -> dict[str, float]:
        measured = {prefix: copies.measure(exchange) for prefix, copies in self._copies.items()}
        return {prefix + name: value for prefix, values in measured.items() for name, value in values.items()}

    def client_matrices(self) -> dict[str, Tensor]:
        return {name: rows for copies in self._copies.values() for name, rows in copies.client_matrices().items()}


class Choco(GossipMethod):
    replaced_by = "lightning_fed.ChocoStrategy"

    def __init__(self, weights: Weights, gossip_steps: int, x_hat: PublicCopies, gamma: float) -> None:
        super().__init__(weights, gossip_steps)
        self.x_hat, self.gamma, self._copies = x_hat, gamma, {"": x_hat}


class GradientTracking(GossipMethod):
    replaced_by = "lightning_fed.DSGTStrategy"

    def __init__(self, weights: Weights, rows: Tensor, proximal: Proximal) -> None:
        super().__init__(weights, gossip_steps=1)
        self._trackers, self.proximal = Trackers(rows), proximal
        self.trackers, self.last_gradients = self._trackers.y, self._trackers.g

    def track(self, gradients: Tensor) -> None:
        self._trackers.follow(gradients)

    def directions(self, gradients: Tensor, exchange: Exchange, round: int) -> Tensor:
        trackers = SimpleNamespace(y=self.trackers, follow=self.track)
        self._strategy.track(SimpleNamespace(**{**vars(self), "trackers": trackers}), gradients, exchange, round)
        return self.trackers

    def mix(self, rows: Tensor, exchange: Exchange, round: int) -> None:
        self.proximal(rows)
        super().mix(rows, exchange, round)

    def client_matrices(self) -> dict[str, Tensor]:
        return super().client_matrices() | self._trackers.client_matrices()


class CompressedTracking(GradientTracking):
    replaced_by = "lightning_fed.CDProxSGTStrategy"

    def __init__(
        self, weights: Weights, rows: Tensor, proximal: Proximal, x_hat: PublicCopies, y_hat: PublicCopies, gamma: float
    ) -> None:
        super().__init__(weights, rows, proximal)
        y_hat.name = "y"
        self.x_hat, self.y_hat, self.gamma, self._copies = x_hat, y_hat, gamma, {"": x_hat, "tracker_": y_hat}


class Beer(CompressedTracking):
    replaced_by = "lightning_fed.BEERStrategy"
