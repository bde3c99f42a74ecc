"""FedCM, which "Momentum Benefits Non-IID Federated Learning" calls FedAvg-M: the server's momentum in local steps."""

from collections.abc import Mapping
from typing import Any, ClassVar

from torch import Tensor

from lightning_fed.checks import check_numbers
from lightning_fed.federation.algorithm import Local
from lightning_fed.strategies.server.server import ServerStrategy


class FedCMStrategy(ServerStrategy):
    """Clients step along ``beta g + (1 - beta) m`` (Xu, Wang, Wang, Yao 2021; Cheng, Huang, Wu, Yuan, ICLR 2024).

    m is the mean gradient of the last round: ``(x - mean y) / (K eta)``, K the mean number of local steps.

    Args:
        beta: weight of the client's own gradient; 1 is FedAvg. 0.1 is the default of the published simulations.
        **server: see :class:`~lightning_fed.strategies.server.server.ServerStrategy`.
    """

    shared, sent_down = ("m",), ("x", "m")
    client_means: ClassVar[Mapping[str, str]] = {}
    needs_plain_steps = True
    m: Tensor
    supports_secure_aggregation = True

    def __init__(self, beta: float = 0.1, **server: Any) -> None:
        check_numbers("(0, 1]", beta=beta)
        super().__init__(**server)
        self.beta = beta

    def correct(self, g: Tensor, y: Tensor, local: Local) -> None:
        g.mul_(self.beta).add_(self.m, alpha=1 - self.beta)

    def server_step(self, rows: Tensor) -> None:
        y = self.upload(rows)
        self.m = (self.x - y) / self.mean_rate_sum
        self.move_to(y)
