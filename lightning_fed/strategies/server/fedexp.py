"""FedExP: the server goes farther where clients disagree (Jhunjhunwala, Wang, Joshi, ICLR 2023)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, ClassVar

import torch
from torch import Tensor

from lightning_fed.checks import check_numbers
from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.strategies.server.server import ServerStrategy


class FedExPStrategy(ServerStrategy):
    """``x <- x + eta_g D``, D the mean update; eta_g is half of the updates' mean square over that of D, at least 1.

    Because x may oscillate, the mean of the last two global models is evaluated and exported, as in the paper.

    Args:
        eps: keeps eta_g finite where updates cancel. The published script has 0.001 for images in colour and 0.1
            for EMNIST, and lets it fall with the square of the learning rate.
        **server: see :class:`~lightning_fed.strategies.server.server.ServerStrategy`.
    """

    shared = ("last",)
    client_means: ClassVar[Mapping[str, str]] = {}
    looks_at_updates = True
    last: Tensor

    def __init__(self, eps: float = 1e-3, **server: Any) -> None:
        check_numbers("(0, inf)", eps=eps)
        super().__init__(**server)
        self.eps = eps

    def server_step(self, rows: Tensor) -> None:
        D = self.upload(rows) - self.x
        squares = self.exchange.gather_rows(self.updates(rows).double().square().sum(dim=1).cpu().numpy())
        ratio = self.aggregation_weights() @ squares / (2 * (float(D.double() @ D.double()) + self.eps))
        self.last = self.x.clone()  # a server optimizer updates x in place
        self.move_to(self.x + max(1.0, ratio) * D)

    # ------------------------------------------------------------------------------------------- what is evaluated

    def setup_algorithm(self, rows: Tensor, exchange: Exchange) -> None:
        super().setup_algorithm(rows, exchange)
        self.last = self.x

    def consensus(self, rows: Tensor, exchange: Exchange) -> Tensor:
        return ((self.x + self.last) / 2).to(rows.dtype)

    def overwrite(self, changed: Tensor, model: Tensor) -> None:
        super().overwrite(changed, model)
        self.last = torch.where(changed, model.to(self.last), self.last)
