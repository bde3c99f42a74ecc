"""A clipping norm that privately tracks a quantile of the update norms (Andrew, Thakkar, McMahan, Ramaswamy 2021)."""

from __future__ import annotations

import math
from dataclasses import dataclass

from lightning_fed.checks import check_numbers, given


@dataclass(frozen=True, kw_only=True)
class AdaptiveClipping:
    """The geometric update ``C <- C exp(-lr (b - quantile))``, with b the noisy fraction of updates within C.

    The noisy count and the noisy sum together cost what the sum alone would cost with the given noise multiplier.

    Args:
        quantile: gamma, the fraction of updates that should not be clipped.
        lr: eta_C, the learning rate of ``log C``.
        count_noise: sigma_b, the standard deviation of the count's noise; above half of ``noise_multiplier``. By
            default the larger of ``cohort_size / 20`` and ``noise_multiplier``.

    Raises:
        ValueError: if a setting is out of range.
    """

    quantile: float = 0.5
    lr: float = 0.2
    count_noise: float | None = None

    def __post_init__(self) -> None:
        check_numbers("(0, 1)", quantile=self.quantile)
        check_numbers("(0, inf)", lr=self.lr, **given(count_noise=self.count_noise))

    def split(self, noise_multiplier: float, cohort_size: int) -> tuple[float, float]:
        """The noise multiplier of the sum and the standard deviation of the count, for a total multiplier z."""
        sigma = self.count_noise or max(cohort_size / 20, noise_multiplier)
        return (noise_multiplier**-2 - (2 * sigma) ** -2) ** -0.5, sigma

    def next_clip(self, clip: float, centered_count: float, cohort_size: int) -> float:
        """The next C, from the noisy sum of ``b_k - 1/2``, where b_k tells whether update k was within C."""
        return clip * math.exp(-self.lr * (centered_count / cohort_size + 0.5 - self.quantile))
