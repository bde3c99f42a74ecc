"""FedNova: clients that take more steps do not count for more (Wang, Liu, Liang, Joshi, Poor, NeurIPS 2020)."""

from typing import Literal

import numpy as np

from lightning_fed.checks import check_choice
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.rounds.learning_rates import mean_rates
from lightning_fed.strategies.weights.client_weights import ClientWeights, weights_named


class FedNova(ClientWeights):
    """``x <- x + K sum_k p_k (y_k - x) / K_k``, K_k the client's local steps, K their mean ``sum_k p_k K_k``.

    For SGD without momentum, where the paper's ``||a_k||_1`` is K_k. Under a per-step scheduler, K_k is the sum of
    the client's learning rates.

    Args:
        shares: p_k, proportional to the clients' numbers of ``"samples"``, as in the paper, or ``"uniform"``.

    Raises:
        ValueError: if ``shares`` is unknown.
    """

    are_shares = False
    needs_plain_steps = True

    def __init__(self, shares: Literal["samples", "uniform"] = "samples") -> None:
        check_choice("shares", shares, "samples", "uniform")
        self.shares = shares

    def of(self, contributors: np.ndarray, federation: Federation) -> np.ndarray:
        p = np.asarray(weights_named(self.shares).of(contributors, federation))
        p, K = p / p.sum(), federation.steps_of(contributors)
        if (eta := mean_rates(federation, contributors)).ndim > 1:
            K = K * eta.sum(axis=1)
            return np.divide(p * (p @ K), K, out=p.copy(), where=K > 0)  # a warm-up may begin at 0
        return p * (p @ K) / K
