"""SCAFFOLD-M: SCAFFOLD with the server's momentum in local steps.

Ziheng Cheng, Xinmeng Huang, Pengfei Wu, Kun Yuan, "Momentum Benefits Non-IID Federated Learning Simply and Provably",
ICLR 2024.
"""

from typing import Any

from torch import Tensor

from lightning_fed.checks import check_numbers
from lightning_fed.federation.algorithm import Local
from lightning_fed.strategies.server.checks import warn_if_robust
from lightning_fed.strategies.server.server import ServerStrategy


class ScaffoldMStrategy(ServerStrategy):
    """Clients step along ``beta (g - c_i + c) + (1 - beta) m``; c_i is the mean gradient of a client's last round.

    Clients only need ``v = beta c + (1 - beta) m``, so a message is no longer than SCAFFOLD's. m is the
    cohort's mean step, ``(x - mean y) / (K eta)``.

    Args:
        beta: weight of the corrected gradient; 1 is SCAFFOLD. 0.1 as in :class:`FedCMStrategy`.
        **server: see :class:`~lightning_fed.strategies.server.server.ServerStrategy`.
    """

    shared, own, sent_down = ("c", "v"), ("c_i",), ("x", "v")
    needs_uniform_weights = needs_plain_steps = True
    c: Tensor
    v: Tensor
    c_i: Tensor
    supports_secure_aggregation = "equal_steps"

    def __init__(self, beta: float = 0.1, **server: Any) -> None:
        check_numbers("(0, 1]", beta=beta)
        super().__init__(**server)
        warn_if_robust(self)
        self.beta = beta

    def correct(self, g: Tensor, y: Tensor, local: Local) -> None:
        g.sub_(self.c_i[local.slots]).mul_(self.beta).add_(self.v)

    def server_step(self, rows: Tensor) -> None:
        step = -self.updates(rows) / self.rate_sums  # beta (mean g - c_i) + v
        change = self.here * (step - self.v) / self.beta  # c_i+ - c_i
        self.c_i += self.as_uploaded(rows, change)[1]
        y, c = self.upload(rows, change)
        self.c += len(self.contributors) / self.num_clients * c
        m = (self.x - y) / self.mean_rate_sum
        self.v = self.beta * self.c + (1 - self.beta) * m
        self.move_to(y)
