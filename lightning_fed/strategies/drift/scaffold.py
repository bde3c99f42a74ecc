"""SCAFFOLD: control variates take the drift out of local steps (Karimireddy et al., ICML 2020)."""

from collections.abc import Mapping
from typing import Any, ClassVar

from torch import Tensor

from lightning_fed.checks import check_numbers
from lightning_fed.federation.algorithm import Local
from lightning_fed.strategies.server.server import ServerStrategy


class ScaffoldStrategy(ServerStrategy):
    """SCAFFOLD (Algorithm 1, option II): corrects client drift under non-IID data and client sampling.

    Args:
        server_lr: server learning rate eta_g.
        **server: see :class:`~lightning_fed.strategies.server.server.ServerStrategy`.
    """

    shared, own, sent_down = ("c",), ("c_i",), ("x", "c")
    client_means: ClassVar[Mapping[str, str]] = {"c": "c_i"}
    needs_uniform_weights = needs_plain_steps = allows_momentum = True
    supports_secure_aggregation = "equal_steps"
    c: Tensor
    c_i: Tensor

    def __init__(self, server_lr: float = 1.0, **server: Any) -> None:
        check_numbers("(0, inf)", server_lr=server_lr)
        super().__init__(**server)
        self.server_lr = server_lr

    def correct(self, g: Tensor, y: Tensor, local: Local) -> None:
        g += self.past_momentum(self.c - self.c_i[local.slots], local)

    def server_step(self, rows: Tensor) -> None:
        change = self.here * (-self.updates(rows) / self.rate_sums - self.c)  # c_i+ - c_i
        self.c_i += self.as_uploaded(rows, change)[1]
        y, c = self.upload(rows, change)
        self.move_to(self.x + self.server_lr * (y - self.x))
        self.c += len(self.contributors) / self.num_clients * c
