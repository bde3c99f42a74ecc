"""What neighbours know of each other's rows when only compressed differences travel.

Shapes: N = clients, C = clients on this rank, P = numbers in a row.
"""

from __future__ import annotations

from typing import Any

import torch
from scipy.sparse import csc_array
from torch import Tensor

from lightning_fed.federation.exchange.compressed_channel import CompressedChannel, blocks
from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.topology.mixing_matrix import Matrix


class PublicCopies:
    """The copies ``x_hat_i`` that client i and its neighbours have of its row, and how far the neighbours' are away.

    With the sum ``sum_j w_ij x_hat_j - x_hat_i`` three vectors a client are enough, whatever its degree (Koloskova,
    Stich, Jaggi 2019, section 4): it grows by ``sum_j w_ij q_j - q_i`` with every message.

    Args:
        channel: of the messages ``q_i``.
        weights_NN: W, doubly stochastic; the same in all steps.
        start_CP: the copies at the start, equal for all clients and known to all, for example 0; they are changed.
        name: of the rows, in checkpoints.

    Attributes:
        copies: ``x_hat_i`` ``[C, P]``.
        pull: ``sum_j w_ij x_hat_j - x_hat_i`` ``[C, P]``.
    """

    def __init__(self, channel: CompressedChannel, weights_NN: Matrix, start_CP: Tensor, name: str = "x") -> None:
        self.channel = channel
        self.name = name
        self.weights = weights_NN
        self._own_weights: csc_array | None = None
        self.copies = start_CP
        # In float64: what rounding adds to its mean over clients would stay, and move the mean row in every later step.
        self.pull = torch.zeros_like(start_CP, dtype=torch.float64)

    def publish(self, rows: Tensor, exchange: Exchange, step: int) -> None:
        """Send ``q_i = C(x_i - x_hat_i)`` to the neighbours; a collective call."""

        def differences(place: tuple[slice, slice], out: Tensor) -> Tensor:
            return torch.sub(rows[place], self.copies[place], out=out)

        # x_hat_i <- x_hat_i + q_i;  pull_i <- pull_i - q_i + sum_j w_ij q_j
        own = (self.copies, 1.0), (self.pull, -1.0)
        sent = self.channel.send(differences, self.weights, exchange, step, own)  # q_i = C(x_i - x_hat_i)
        if self._own_weights is None:
            self._own_weights = csc_array(self.weights)[exchange.clients.start : exchange.clients.stop]
        sent.add_received_(self.pull, self._own_weights)

    def mix_(self, rows: Tensor, gamma: float) -> None:
        """``x_i <- x_i + gamma (sum_j w_ij x_hat_j - x_hat_i)``, in place."""
        # In blocks, because the sums are float64 before they are rounded.
        for few in blocks(len(rows), self.pull[0].nbytes, rows.device):
            rows[few].add_(self.pull[few], alpha=gamma)

    def measure(self, exchange: Exchange) -> dict[str, float]:
        """How much the last messages have left out, and what they cost; a collective call."""
        return self.channel.measure(exchange)

    def state(self) -> dict[str, Any]:
        """What is equal on all ranks: nothing."""
        return {}

    def load_state(self, state: dict[str, Any]) -> None:
        """Inverse of :meth:`state`."""

    def client_matrices(self) -> dict[str, Tensor]:
        """State of each client, which a checkpoint restores in place."""
        copies = {f"{self.name} public": self.copies, f"{self.name} pull": self.pull}
        return {**copies, **self.channel.client_matrices(f"{self.name} compressor")}
