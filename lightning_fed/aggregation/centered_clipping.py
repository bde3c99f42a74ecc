"""Centered clipping: a robust aggregator that shortens outlying updates instead of discarding them.

Shapes: K = aggregated models.
"""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from lightning_fed.aggregation.robust import DistanceRule, RobustMix
from lightning_fed.checks import check_numbers, given
from lightning_fed.constraints import OptionConstraints


class CenteredClipping(DistanceRule):
    """``v + mean_k clip(x_k - v, tau)`` around a center v (Karimireddy, He, Jaggi, ICML 2021).

    A server's center is the global model plus the previous round's aggregated update, which is checkpointed. In gossip
    it is the client's own model. Each of f Byzantine clients moves the result by at most ``tau / K``.

    The paper's client momentum is that of the local optimizer: use SGD with momentum and ``optimizer_state="keep"``.

    Args:
        radius: tau, a distance between models. By default it is the median of the K distances to the center, which
            f < K / 2 clients cannot raise above the distance of an honest one. Float buffers always use the median.
        scale: factor on that median. A smaller one limits attackers more, and clips more honest clients.

    Raises:
        ValueError: if a setting is not positive, or both are set.
    """

    is_centered = True

    def __init__(self, *, radius: float | None = None, scale: float = 1.0) -> None:
        check_numbers("(0, inf)", scale=scale, **given(radius=radius))
        if radius is not None and scale != 1:
            raise ValueError(f"scale={scale} applies to the default radius, but radius={radius}. Set only one of them.")
        self.radius, self.scale = radius, scale

    @property
    def least(self) -> int:
        return 3 if self.radius is None else 1

    def coefficients(self, squared_K: np.ndarray) -> np.ndarray:
        """``min(1, tau / ||x_k - v||) / K``, the factor of each ``x_k - v``, from the squared distances."""
        distances = np.sqrt(squared_K)
        tau = self.radius or self.scale * np.sort(distances)[(len(distances) - 1) // 2]
        scales: np.ndarray = np.divide(tau, distances, out=np.ones_like(distances), where=distances > tau)
        return scales / len(distances)

    def weights(self, squared_KK: np.ndarray, shares_K: np.ndarray, own: int) -> np.ndarray:
        weights = self.coefficients(squared_KK[own])
        weights[own] += 1 - weights.sum()
        return weights

    def for_buffers(self) -> RobustMix:
        return CenteredClipping()  # a radius that suits parameters would freeze statistics of another scale

    def member(self) -> OptionConstraints:
        member = super().member()  # a server has no model of its own, but it keeps a center
        return replace(member, needs={name: why for name, why in member.needs.items() if name != "own_row"})
