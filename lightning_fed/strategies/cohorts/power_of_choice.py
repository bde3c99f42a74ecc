"""Power-of-choice: of some candidates, those on whose data the model is worst (Cho, Wang, Joshi, AISTATS 2022)."""

from __future__ import annotations

import numpy as np

from lightning_fed.checks import check_counts
from lightning_fed.federation.plan.participation import Course, Participation
from lightning_fed.federation.plan.randomness import Stream, derive_seed
from lightning_fed.strategies.cohorts.losses import losses_of


class PowerOfChoice(Participation):
    """Sample d candidates in proportion to their data size, and select the S with the highest global-model loss.

    For ``participation=`` of strategies with a server. The paper averages the cohort with ``weighting="uniform"``,
    because large clients are drawn more often already.

    Args:
        size: S, the number of clients per round.
        candidates: d, the number of candidates. d = S gives a random cohort; larger values favor high-loss clients.

    Raises:
        ValueError: if ``candidates`` is less than ``size``.
    """

    def __init__(self, size: int, candidates: int) -> None:
        check_counts(size=size, candidates=candidates)
        if candidates < size:
            raise ValueError(f"candidates={candidates} are fewer than size={size}: raise them, or lower the size.")
        self.size, self.candidates = size, candidates

    def choose(self, course: Course) -> np.ndarray:
        n = np.array([len(shard) for shard in course.shards[: getattr(course, "num_trained", None)]])
        draw = np.random.default_rng(derive_seed(Stream.COHORT, course.seed, course.round))
        candidates = np.sort(draw.choice(len(n), min(self.candidates, len(n)), replace=False, p=n / n.sum()))
        losses = losses_of(candidates, course, chosen=min(self.size, len(n)))
        return candidates[np.argsort(-losses, kind="stable")[: self.size]]

    def validate(self, num_clients: int) -> None:
        if self.candidates > num_clients:
            raise ValueError(f"candidates={self.candidates} are more than num_clients={num_clients}: lower them.")
