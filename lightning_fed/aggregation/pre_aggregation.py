"""Pre-aggregation: averages groups of client models to reduce their variance before robust aggregation.

With non-IID data, honest models differ, so a robust aggregator may discard honest minorities and miss small attacks.
Both methods here first average some models, which should bring the honest ones closer together. Each wraps a robust
aggregator and is passed in its place.

Shapes: K = aggregated models, L = means of them, f = Byzantine clients among the K.
"""

from __future__ import annotations

from abc import abstractmethod

import numpy as np
from torch import Tensor

from lightning_fed.aggregation.robust import NO_DISTANCES, CoordinateRule, DistanceRule, Known, RobustMix, uniform
from lightning_fed.checks import check_counts, check_kinds


class PreAggregation(RobustMix):
    """Applies a robust aggregator to averages of the client models.

    Args:
        rule: a robust aggregator that does not need a local model.

    Raises:
        ValueError: if ``rule`` is not a robust aggregator, needs a local model, or is already wrapped.
    """

    def __init__(self, rule: RobustMix) -> None:
        check_kinds((CoordinateRule, DistanceRule), rule=rule)
        if rule.is_centered:
            raise ValueError(
                f"rule={rule!r} compares models with the client's own, but {type(self).__name__} passes it averages "
                "of several models. Use another aggregator."
            )
        self.rule = rule

    @abstractmethod
    def mixing(self, rows: Known) -> np.ndarray:
        """The weights of the means that the rule gets, float64 ``[L, K]``."""

    def means(self, rows: Known) -> np.ndarray | None:
        mixing_LK = self.mixing(rows)
        equal = np.full(len(mixing_LK), 1 / len(mixing_LK))
        between = squared_between(mixing_LK, rows.squared) if self.rule.needs_distances else NO_DISTANCES
        weights = self.rule.means(Known(equal, np.arange(len(mixing_LK)), between))
        return mixing_LK if weights is None else product(weights, mixing_LK)

    def combine(self, block_LB: Tensor) -> Tensor:
        return self.rule.combine(block_LB)


class NearestNeighborMixing(PreAggregation):
    """NNM: replaces each model with the mean of its K - f nearest models, including itself.

    Allouah, Farhadkhani, Guerraoui, Gupta, Pinot, Stephan, "Fixing by Mixing", AISTATS 2023, Algorithm 2. It tolerates
    f of K > 2 f, if the rule does.

    Args:
        rule: robust aggregator for the K means.
        byzantine: number of Byzantine clients, f; must equal that of ``rule``, if it has one.

    Raises:
        ValueError: if f is not at least 1, or not the rule's; as :class:`PreAggregation`.
    """

    needs_distances = True

    def __init__(self, rule: RobustMix, byzantine: int) -> None:
        super().__init__(rule)
        check_counts(byzantine=byzantine)
        if getattr(rule, "byzantine", byzantine) != byzantine:
            raise ValueError(
                f"byzantine={byzantine}, but rule={rule!r} expects another number. Use the same value for both."
            )
        self.byzantine = byzantine

    @property
    def least(self) -> int:
        return max(2 * self.byzantine + 1, self.rule.least)

    def mixing(self, rows: Known) -> np.ndarray:
        nearest = np.argsort(rows.squared, axis=1, kind="stable")[:, : len(rows.squared) - self.byzantine]
        return np.stack([uniform(chosen, len(chosen) + self.byzantine) for chosen in nearest])


class Bucketing(PreAggregation):
    """Assigns the models to random buckets in every round, and aggregates the bucket means.

    Karimireddy, He, Jaggi, "Byzantine-Robust Learning on Heterogeneous Datasets via Bucketing", ICLR 2022, Algorithm 1.
    The last bucket may hold fewer, and is their mean too, as in the authors' code. One Byzantine model spoils a bucket,
    so f of only ``K / size`` means may be Byzantine. The rule's own ``byzantine`` stays f, and a tolerance of f < K / 2
    becomes ``f < K / (2 size)``.

    The buckets depend on the strategy's seed and the round, so anyone with the seed can predict them.

    Args:
        rule: robust aggregator for the ``ceil(K / size)`` means.
        size: models in a bucket, the paper's s; 2 in most of its experiments.

    Raises:
        ValueError: if the size is below 2; as :class:`PreAggregation`.
    """

    def __init__(self, rule: RobustMix, size: int = 2) -> None:
        super().__init__(rule)
        check_counts(2, size=size)
        self.size = size

    @property
    def needs_distances(self) -> bool:
        return self.rule.needs_distances

    @property
    def least(self) -> int:
        return self.size * (self.rule.least - 1) + 1  # the fewest rows that fill as many buckets as the rule needs

    def mixing(self, rows: Known) -> np.ndarray:
        starts = range(0, len(rows.order), self.size)
        return np.stack([uniform(rows.order[start : start + self.size], len(rows.order)) for start in starts])


def squared_between(mixing_LK: np.ndarray, squared_KK: np.ndarray) -> np.ndarray:
    """The squared distances ``[L, L]`` between means of models, from those between the models.

    For weights a and b of sum 1 that is ``a D b - (a D a + b D b) / 2``.
    """
    finite = np.minimum(squared_KK, 1e300)  # infinity times a weight of zero would be no number
    across = product(product(mixing_LK, finite), mixing_LK.T)
    within = across.diagonal()
    between: np.ndarray = np.maximum(across - (within[:, None] + within) / 2, 0)
    return between


def product(left: np.ndarray, right: np.ndarray) -> np.ndarray:
    """The matrix product, added up in an order that does not depend on the number of threads."""
    total: np.ndarray = np.einsum("ik,kj->ij", left, right)
    return total
