"""IDA: models far from the mean count for less (Yeganeh, Farshad, Navab, Albarqouni, 2020, arXiv 2008.07665)."""

from __future__ import annotations

from typing import cast

import numpy as np

from lightning_fed.checks import check_numbers
from lightning_fed.federation.federation import Federation
from lightning_fed.strategies.weights.client_weights import ClientWeights, ComparesUpdates


class IDA(ClientWeights):
    """``p_k`` in proportion to ``1 / (d_k / d + eps)``, ``d_k = ||y_k - mean y||``, d their mean.

    Args:
        eps: bounds the weight of a model that is the mean.

    Raises:
        ValueError: if eps is not positive.
    """

    looks_at_updates = True

    def __init__(self, eps: float = 1e-6) -> None:
        check_numbers("(0, inf)", eps=eps)
        self.eps = eps

    def of(self, contributors: np.ndarray, federation: Federation) -> np.ndarray:
        return self.weights(cast(ComparesUpdates, federation.algorithm).products_of_updates())

    def weights(self, products: np.ndarray) -> np.ndarray:
        """Compute client weights from the inner products of the updates, ``[S, S]``."""
        from_mean = np.eye(len(products)) - 1 / len(products)
        distances = np.sqrt(np.maximum(0, np.diag(from_mean @ products @ from_mean)))
        relative = distances / distances.mean() if distances.any() else distances
        return 1 / (relative + self.eps)
