"""FedNova: clients that take more steps do not count for more (Wang, Liu, Liang, Joshi, Poor, NeurIPS 2020)."""

from typing import Literal

import numpy as np

from lightning_fed.checks import check_choice
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.rounds.momentum import unit_distances
from lightning_fed.federation.steps.rules import Proximal
from lightning_fed.strategies.weights.client_weights import ClientWeights, weights_named


class FedNova(ClientWeights):
    """``x <- x + tau sum_k p_k (y_k - x) / a_k``, with ``a_k`` the total weight of client k's gradients in y_k.

    ``a_k``, the paper's ``||a_k||_1``, is the number of local steps under plain SGD, more under momentum and less under
    FedProx's term. ``tau = sum_k p_k a_k``, computed without that term as in the authors' code.

    Args:
        shares: p_k, proportional to the clients' numbers of ``"samples"``, as in the paper, or ``"uniform"``.

    Raises:
        ValueError: if ``shares`` is unknown.
    """

    are_shares = False
    needs_plain_steps = allows_momentum = True

    def __init__(self, shares: Literal["samples", "uniform"] = "samples") -> None:
        check_choice("shares", shares, "samples", "uniform")
        self.shares = shares

    def of(self, contributors: np.ndarray, federation: Federation) -> np.ndarray:
        p = np.asarray(weights_named(self.shares).of(contributors, federation))
        p = p / p.sum()
        mu = getattr(federation.algorithm, "proximal_weight", 0.0)
        mu += sum(rule.mu for rule in federation.rules if isinstance(rule, Proximal))
        a = unit_distances(federation, contributors, mu).sum(axis=1)
        tau = p @ (unit_distances(federation, contributors, 0.0).sum(axis=1) if mu else a)
        return np.divide(p * tau, a, out=p.copy(), where=a != 0)  # a warm-up may begin at 0
