"""FA-LD: samples of a posterior by noise in local steps (Deng, Zhang, Ma, Song, Lin, UAI 2024)."""

from __future__ import annotations

from typing import Any

import numpy as np
import torch
from torch import Tensor

from lightning_fed.checks import check_numbers
from lightning_fed.constraints import OptionConstraints
from lightning_fed.federation.algorithm import Local
from lightning_fed.federation.checks.settings import check_undecided
from lightning_fed.federation.plan.randomness import Stream, derive_seed
from lightning_fed.strategies.server.server import ServerStrategy

EVERYBODY = -1


class FALDStrategy(ServerStrategy):
    """``y <- y - eta g(y) + sqrt(2 eta tau) (rho xi + sqrt((1 - rho^2) / p_k) xi_k)``, then FedAvg.

    The server's models are samples of ``exp(-f / tau)``, f the mean loss of all n samples, ``tau = temperature / n``:
    of the posterior, if the loss is a negative log likelihood. The optimizer's weight decay is a Gaussian prior.

    Args:
        correlation: rho, which sets how much of the noise all clients share. 0 hides a client's update best.
        temperature: sampling temperature; 1 samples the posterior, and 0 is FedAvg.
        **server: see :class:`~lightning_fed.strategies.server.server.ServerStrategy`.
    """

    needs_plain_steps, _in_gradient = True, "FA-LD's noise"
    supports_secure_aggregation = True

    def __init__(self, correlation: float = 0.0, temperature: float = 1.0, **server: Any) -> None:
        check_numbers("[0, 1]", correlation=correlation)
        check_numbers("[0, inf)", temperature=temperature)
        check_undecided(
            server,
            weighting="clients are always weighted by their sample counts",
            server_optimizer="posterior sampling requires the plain mean of the client models",
        )
        super().__init__(weighting="samples", server_optimizer=None, **server)
        self.correlation, self.temperature = correlation, temperature

    def option_constraints(self) -> list[OptionConstraints]:
        """The constraints that the compatibility check applies to the options."""
        needs = {"full_participation": "the samples would follow a different distribution"}
        return [OptionConstraints(type(self).__name__, needs=needs), *super().option_constraints()]

    def correct(self, g: Tensor, y: Tensor, local: Local) -> None:
        rho, n = self.correlation, sum(map(len, self.shards))
        xi = self.noise(EVERYBODY, local.step, like=g) if rho else 0.0
        for g_k, k in zip(g, local.clients):
            p_k = len(self.shards[k]) / n
            noise = rho * xi + ((1 - rho**2) / p_k) ** 0.5 * self.noise(k, local.step, like=g)
            g_k -= (2 * self.temperature / n / local.rates).sqrt() * noise

    def server_step(self, rows: Tensor) -> None:
        self.x = self.upload(rows)

    def noise(self, client: int, step: int, like: Tensor) -> Tensor:
        """Standard normal noise ``[P]``, for one client or shared by all."""
        draw = np.random.default_rng(derive_seed(Stream.LANGEVIN, self.seed, self.round, step, client))
        return torch.from_numpy(draw.standard_normal(like.shape[1])).to(like)
