"""FedAU: who comes rarely counts for more, without knowing how rarely (Wang, Ji, ICLR 2024, Algorithm 2)."""

from __future__ import annotations

import numpy as np

from lightning_fed.checks import check_counts, given
from lightning_fed.federation.federation import Federation
from lightning_fed.strategies.weights.client_weights import ClientWeights


class FedAU(ClientWeights):
    """``x <- x + 1/N sum_k w_k (y_k - x)``, w_k the mean number of rounds from one participation of k to its next.

    Args:
        cutoff: maximum interval in rounds (the paper's K), which bounds the weights. By default there is none, as in
            the published script, so the first update of a rarely sampled client may be very large.

    Raises:
        ValueError: if ``cutoff`` is not a positive integer.
    """

    are_shares = False
    remembers = 3  # rounds since the last interval, intervals, their mean

    def __init__(self, cutoff: int | None = None) -> None:
        check_counts(**given(cutoff=cutoff))
        self.cutoff = cutoff

    def of(self, contributors: np.ndarray, federation: Federation) -> np.ndarray:
        gaps, counts, means = self.history
        weights = np.where(counts > 0, means, 1.0)[contributors] / federation.num_trained  # before this round counts
        gaps += 1
        ended = gaps == self.cutoff
        ended[contributors] = True
        counts += ended
        means += ended * (gaps - means) / np.maximum(counts, 1)
        gaps[ended] = 0
        return weights
