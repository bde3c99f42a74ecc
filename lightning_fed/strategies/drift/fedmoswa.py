"""FedMoSWA: FedSWA whose local steps are corrected as in SCAFFOLD, by a moving average (Liu et al., ICML 2025)."""

from typing import Any

from torch import Tensor

from lightning_fed.checks import check_numbers
from lightning_fed.federation.algorithm import Local
from lightning_fed.strategies.drift.fedswa import FedSWAStrategy


class FedMoSWAStrategy(FedSWAStrategy):
    """m follows the clients' mean gradients c_i; eta_k is the decaying learning rate of FedSWA.

    Args:
        gamma: weight of the latest cohort in m. The default is the paper's.
        **fedswa: see :class:`~lightning_fed.strategies.drift.fedswa.FedSWAStrategy`.
    """

    shared, own, sent_down = ("m",), ("c_i", "way"), ("x", "m")
    needs_uniform_weights = True
    m: Tensor
    c_i: Tensor
    way: Tensor  # sum of eta_k / eta, [C, 1]

    def __init__(self, gamma: float = 0.2, **fedswa: Any) -> None:
        check_numbers("(0, 1]", gamma=gamma)
        super().__init__(**fedswa)
        self.gamma = gamma

    def correct(self, g: Tensor, y: Tensor, local: Local) -> None:
        g += self.m - self.c_i[local.slots]
        super().correct(g, y, local)
        self.way[local.slots] = (local.step + 1) * (1 - self.fall(local) / 2)

    def server_step(self, rows: Tensor) -> None:
        eta = self.client_rates(lambda progress: 1 - (1 - self.rho) * progress)
        self.c_i += self.here * (-self.updates(rows) / (self.way * eta) - self.m)
        y, c = self.upload(rows, self.c_i)
        self.m = self.m + self.gamma * (c - self.m)
        self.move_to(self.x + self.server_lr * (y - self.x))

    def initial_state(self, name: str, zeros: Tensor) -> Any:
        return zeros[:1] + 1 if name == "way" else super().initial_state(name, zeros)
