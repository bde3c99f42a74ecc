"""FedAvg, with a server optimizer FedAvgM, FedAdam, FedYogi, FedAdagrad, with a proximal term FedProx."""

from __future__ import annotations

from typing import Any

from torch import Tensor

from lightning_fed.checks import check_numbers
from lightning_fed.federation.algorithm import Local
from lightning_fed.strategies.server.server import ServerStrategy


class FedAvgStrategy(ServerStrategy):
    """Federated averaging: sampled clients train the global model and are averaged (McMahan et al. 2017, Algorithm 1).

    The pseudo-gradient of a round is ``x - sum_k p_k x_k``. Without a server optimizer the server takes the average as
    it is; with one it steps along the pseudo-gradient: ``torch.optim.SGD`` with momentum is FedAvgM, and those of Reddi
    et al. (2021) are :mod:`~lightning_fed.strategies.server.optimizers`.

    Args:
        cohort_size: number of clients sampled per round; by default all.
        mu: weight of FedProx's term ``mu / 2 ||y - x||^2`` in every local loss (Li et al. 2020); 0 is FedAvg.
        **server: see :class:`~lightning_fed.strategies.server.server.ServerStrategy`.

    Raises:
        ValueError: if a setting is out of range.
    """

    supports_fault_tolerance = is_plain_average = supports_sharding = supports_sample_privacy = True
    supports_secure_aggregation = True

    def __init__(self, cohort_size: int | None = None, mu: float = 0.0, **server: Any) -> None:
        check_numbers("[0, inf)", mu=mu)
        super().__init__(cohort_size, **server)
        self.mu = mu

    def server_step(self, rows: Tensor) -> None:
        self.move_to(self.upload(rows))  # x <- sum_k p_k x_k, or a step towards it

    def correct(self, g: Tensor, y: Tensor, local: Local) -> None:
        g.add_(y - self.x, alpha=self.mu)  # g + mu (y - x)

    @property
    def proximal_weight(self) -> float:
        """mu, which FedNova's normalization reads."""
        return self.mu

    @property
    def corrects(self) -> bool:
        return self.mu > 0
