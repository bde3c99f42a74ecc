"""FedHyper-G: the server's rate grows while updates agree with the last (Wang, Wang, Li, ICLR 2024)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, ClassVar

from torch import Tensor

from lightning_fed.strategies.server.server import ServerStrategy


class FedHyperStrategy(ServerStrategy):
    """``x <- x + (1 + a) D``, ``a <- a + <D, D of the last round>``, D the mean update.

    Settings are those of :class:`~lightning_fed.strategies.server.server.ServerStrategy`.
    """

    shared = ("a", "D")
    client_means: ClassVar[Mapping[str, str]] = {}
    a: float
    D: Tensor
    supports_secure_aggregation = True

    def initial_state(self, name: str, zeros: Tensor) -> Any:
        return 0.0 if name == "a" else zeros

    def server_step(self, rows: Tensor) -> None:
        D = self.upload(rows) - self.x
        self.a = min(max(self.a + float(D @ self.D), -0.8), 4.0)
        self.D = D
        self.move_to(self.x + (1 + self.a) * D)
