"""FedHyper for the rates of clients, set by the server (SL) or by each client (CL); Wang, Wang, Li, ICLR 2024."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from lightning_fed.federation.algorithm import Local
from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.strategies.server.server import ServerStrategy


class FedHyperSLStrategy(ServerStrategy):
    """Local learning rates are multiplied by ``1 + a``; ``a <- a + <D, D of the last round>``, D the mean update.

    Settings are those of :class:`~lightning_fed.strategies.server.server.ServerStrategy`.
    """

    shared = ("a", "D")
    needs_plain_steps = True
    a: float
    D: Tensor
    supports_secure_aggregation = True
    _in_gradient = "FedHyper's learned rate"

    def initial_state(self, name: str, zeros: Tensor) -> Any:
        return 0.0 if name == "a" else zeros

    def correct(self, g: Tensor, y: Tensor, local: Local) -> None:
        g *= min(max(1 + self.a, 0.1), 10.0)

    def server_step(self, rows: Tensor) -> None:
        last, self.D = self.D, self.upload(rows) - self.x
        self.a += float(self.D @ last)
        self.move_to(self.x + self.D)


class FedHyperCLStrategy(ServerStrategy):
    """Each client scales its learning rate by b, which grows while its step u agrees with the previous one and D.

    ``b <- b min(1.1, 1 + <u, last u> + 0.1 / S <u, D>)``, from the second step of a round on; before it b is 1, and the
    last u is D, the mean update of the last round.

    Settings are those of :class:`~lightning_fed.strategies.server.server.ServerStrategy`.
    """

    shared, own, sent_down = ("D",), ("b", "u"), ("x", "D")
    needs_plain_steps = True
    D: Tensor
    b: Tensor
    u: Tensor
    _part_of_u: Tensor | float = 0.0  # of the optimizers that have taken the present step so far
    supports_secure_aggregation = True
    _in_gradient = "FedHyper's learned rate"

    def initial_state(self, name: str, zeros: Tensor) -> Any:
        return zeros.new_ones(1) if name == "b" else zeros

    def start_round(self, rows: Tensor, buffers: Tensor, exchange: Exchange) -> None:
        super().start_round(rows, buffers, exchange)
        self.b, self.u = torch.ones_like(self.b), self.D.expand_as(self.u).clone()

    def correct(self, g: Tensor, y: Tensor, local: Local) -> None:
        b = self.b[local.slots]
        g *= b
        if local.step == 0:
            return
        u = (-local.rates * g).to(self.D.dtype) + self._part_of_u
        self._part_of_u = 0.0 if local._ends_step else u
        if local._ends_step:
            agreement = (u * self.u[local.slots]).sum(dim=1) + 0.1 / len(self.cohort) * (u @ self.D)
            self.b[local.slots] = (b * (1 + agreement.unsqueeze(1)).clamp(max=1.1)).clamp(0.1, 10.0)
            self.u[local.slots] = u

    def server_step(self, rows: Tensor) -> None:
        self.D = self.upload(rows) - self.x
        self.move_to(self.x + self.D)
