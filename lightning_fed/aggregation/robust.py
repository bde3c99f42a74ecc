"""Robust aggregators, which limit the influence of Byzantine or faulty clients.

An aggregator replaces the mean of the models that a server receives or, in gossip, of a client's own model and its
neighbors'. *Byzantine* clients may send anything; each aggregator tolerates a limited number of them.

There are two families, so that no rule needs all models at once. :class:`CoordinateRule` combines a block of columns at
a time. :class:`DistanceRule` sees how far the models are from each other, and says with which weights they are
combined. Either may get means of models instead: see :mod:`lightning_fed.aggregation.pre_aggregation`.

Shapes: K = aggregated models, L = means of them that are combined, B = columns of a block, f = Byzantine clients among
the K.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from lightning_fed.checks import check_counts, check_numbers
from lightning_fed.constraints import OptionConstraints

# Rows that are so many times farther away than most are left out of a geometric median: they would only pull it by a
# bounded step, and next to their squared distance float64 could not tell the others apart.
FAR = 1e6
NO_DISTANCES = np.empty((0, 0))


@dataclass(frozen=True)
class Known:
    """What a rule knows of K models before it sees their columns.

    Attributes:
        shares: how much each model counts, float64 ``[K]``, positive, of sum 1. Rules without ``uses_weights`` ignore
            it.
        order: a random order of the models, int64 ``[K]``: another one in every round, and the same on every rank.
        squared: ``||x_i - x_j||^2``, float64 ``[K, K]``, infinite where float64 cannot hold it; for rules that need no
            distances it is empty.
        own: which model is that of the client whose result it is. Rules without ``is_centered`` ignore it.
    """

    shares: np.ndarray
    order: np.ndarray
    squared: np.ndarray
    own: int = -1


class RobustMix(ABC):
    """A rule that combines K models, in two steps: weighted means of them, then column by column.

    Attributes:
        is_centered: the result depends on whose it is: the rule needs an own model, which a server has not.
        uses_weights: models may count differently (a server's ``weighting="samples"``); if not, each counts once.
    """

    is_centered = False
    uses_weights = False

    @abstractmethod
    def means(self, rows: Known) -> np.ndarray | None:
        """The first step: the weights of each mean, float64 ``[L, K]``, or None for the models as they are."""

    @abstractmethod
    def combine(self, block_LB: Tensor) -> Tensor:
        """The second step: ``[B]``, float64, of some columns of the means; finite, of any float dtype."""

    @property
    def needs_distances(self) -> bool:
        """Whether the means depend on how far the models are from each other, which costs a pass over them."""
        return False

    @property
    @abstractmethod
    def least(self) -> int:
        """Rows without which the rule does not bear what it should."""

    def for_buffers(self) -> RobustMix:
        """The rule that aggregates float buffers, such as BatchNorm statistics."""
        return self

    def check(self, rows: int, way_out: str) -> None:
        """Reject too few models.

        Args:
            rows: K.
            way_out: what the user can do for more of them.

        Raises:
            ValueError: naming the rule, both numbers and the fix.
        """
        if rows < self.least:
            raise ValueError(
                f"robust={self!r} needs the models of at least {self.least} clients, but only {rows} are aggregated: "
                f"{way_out}."
            )

    def member(self) -> OptionConstraints:
        """What the rule needs of the other settings, and what it breaks."""
        needs = {
            "all_ranks_live": "it reads the models of all ranks",
            "whole_rows": "it compares them",
            "uniform_cohorts": "the number of Byzantine clients it tolerates depends on the cohort size",
            "rows_as_they_are": "it compares them with the client's exact model",
            "whole_models": "it may take distances between them",
        }
        if self.is_centered:
            needs["own_row"] = "it compares the others with it"
        if not self.uses_weights:
            needs["uniform_weights"] = "it counts every client once"
        breaks = {
            "own_data_only": "leave out privacy, and bound updates with max_update_norm",
            "one_sum": "leave out one of them",
        }
        return OptionConstraints(f"robust={self!r}", needs, breaks)

    def __repr__(self) -> str:
        settings = ", ".join(f"{name}={value!r}" for name, value in vars(self).items())
        return f"{type(self).__name__}({settings})"


class CoordinateRule(RobustMix):
    """Base class of coordinate-wise aggregators. Subclasses implement ``combine``."""

    def means(self, rows: Known) -> np.ndarray | None:
        return None


class DistanceRule(RobustMix):
    """Base class of aggregators that weight models by their pairwise distances. Subclasses implement ``weights``."""

    needs_distances = True

    def means(self, rows: Known) -> np.ndarray | None:
        return self.weights(rows.squared, rows.shares, rows.own)[None]

    def combine(self, block_LB: Tensor) -> Tensor:
        return block_LB[0]

    @abstractmethod
    def weights(self, squared_KK: np.ndarray, shares_K: np.ndarray, own: int) -> np.ndarray:
        """The weights ``[K]``, float64, of sum 1. The arguments are those of :class:`Known`."""


class CoordinateMedian(CoordinateRule):
    """The median of each coordinate (Yin, Chen, Ramchandran, Bartlett, ICML 2018, Definition 1).

    For even K it is the mean of the middle two. It tolerates f < K / 2. With non-IID data it is biased towards the
    majority even if all clients are honest.
    """

    @property
    def least(self) -> int:
        return 3

    def combine(self, block_LB: Tensor) -> Tensor:
        ordered, rows = by_size(block_LB), len(block_LB)
        return (ordered[:, (rows - 1) // 2].double() + ordered[:, rows // 2].double()) / 2


class TrimmedMean(CoordinateRule):
    """The mean of each coordinate without its f largest and f smallest values (the same paper, Definition 2).

    It tolerates f of K > 2 f.

    Args:
        byzantine: number of Byzantine clients f, the paper's ``beta K``.

    Raises:
        ValueError: if f is not at least 1.
    """

    def __init__(self, byzantine: int) -> None:
        check_counts(byzantine=byzantine)
        self.byzantine = byzantine

    @property
    def least(self) -> int:
        return 2 * self.byzantine + 1

    def combine(self, block_LB: Tensor) -> Tensor:
        ordered, f = by_size(block_LB), self.byzantine
        return ordered[:, f : len(block_LB) - f].double().mean(dim=1)


class GeometricMedian(DistanceRule):
    """RFA: the point of least ``sum_k a_k ||z - x_k||`` (Pillutla, Kakade, Harchaoui, IEEE TSP 2022, Algorithm 2).

    The smoothed Weiszfeld iteration ``b_k = a_k / max(nu, ||z - x_k||); z <- sum_k b_k x_k / sum_k b_k``, from the mean
    ``z = sum_k a_k x_k`` as in the authors' code. z is always a combination of the models, so the distances between
    them are enough. The authors stop after a few iterations, each of which costs them a communication; here none does.

    It tolerates any Byzantine clients that hold less than half of the weight ``sum_k a_k``. A server's ``a_k`` are
    those of the average, so with ``weighting="samples"`` it is less than half of the samples; in gossip they are equal.
    Models more than a million times farther away than the nearest half are left out.

    Args:
        iterations: number of Weiszfeld iterations. An outlier's influence shrinks by about ``f / (K - f)`` in each.
        smoothing: nu, the lower bound on distances. The paper's is 1e-6.

    Raises:
        ValueError: if a setting is out of range.
    """

    uses_weights = True

    def __init__(self, iterations: int = 100, smoothing: float = 1e-6) -> None:
        check_counts(iterations=iterations)
        check_numbers("(0, inf)", smoothing=smoothing)
        self.iterations = iterations
        self.smoothing = smoothing

    @property
    def least(self) -> int:
        return 3

    def weights(self, squared_KK: np.ndarray, shares_K: np.ndarray, own: int) -> np.ndarray:
        near = within_reach(squared_KK, shares_K)
        squared, a = squared_KK[np.ix_(near, near)], shares_K[near]
        b = a
        for _ in range(self.iterations):
            w = b / b.sum()
            to_each = (squared * w).sum(axis=1)
            distance = np.sqrt(np.maximum(to_each - (to_each * w).sum() / 2, 0))  # ||z - x_k||, z = sum_k w_k x_k
            b = a / np.maximum(self.smoothing, distance)
        weights = np.zeros(len(squared_KK))
        weights[near] = b / b.sum()
        return weights


class Krum(DistanceRule):
    """The model, or mean of m models, with the closest neighbors (Blanchard et al., NeurIPS 2017, sec. 4).

    A model's score is the sum of its squared distances to the K - f - 2 others that are nearest to it. Krum takes the
    model of the smallest score; Multi-Krum averages the m models of the smallest scores. Equal scores: the first. It
    tolerates f of ``K >= 2 f + 3`` (the paper's ``2 f + 2 < K``).

    Args:
        byzantine: number of Byzantine clients, f.
        selected: number of models to average, m; at most K - f.

    Raises:
        ValueError: if a setting is not at least 1.
    """

    def __init__(self, byzantine: int, selected: int = 1) -> None:
        check_counts(byzantine=byzantine, selected=selected)
        self.byzantine = byzantine
        self.selected = selected

    @property
    def least(self) -> int:
        return max(2 * self.byzantine + 3, self.selected + self.byzantine)

    def weights(self, squared_KK: np.ndarray, shares_K: np.ndarray, own: int) -> np.ndarray:
        closest = len(squared_KK) - self.byzantine - 2
        to_others = np.sort(squared_KK + np.diag(np.full(len(squared_KK), -np.inf)), axis=1)[:, 1:]
        scores = to_others[:, :closest].sum(axis=1)
        return uniform(np.argsort(scores, kind="stable")[: self.selected], len(scores))


class NearestNeighborAverage(DistanceRule):
    """Each client averages the K - f models nearest to its own, itself included (Farhadkhani et al., ICML 2023).

    The mix of MoNNA. There a node goes on when n - f of n models have come and averages n - 2 f of them; here all K
    have come. It tolerates f of K > 2 f as far as the honest models are nearer to each other than to the others; how
    large a fraction the paper's theory allows was not checked. For gossip: a server has no model of its own.

    Args:
        byzantine: number of Byzantine clients, f.

    Raises:
        ValueError: if f is not at least 1.
    """

    is_centered = True

    def __init__(self, byzantine: int) -> None:
        check_counts(byzantine=byzantine)
        self.byzantine = byzantine

    @property
    def least(self) -> int:
        return 2 * self.byzantine + 1

    def weights(self, squared_KK: np.ndarray, shares_K: np.ndarray, own: int) -> np.ndarray:
        nearest = np.argsort(squared_KK[own], kind="stable")[: len(squared_KK) - self.byzantine]
        return uniform(nearest, len(squared_KK))


def by_size(block_LB: Tensor) -> Tensor:
    """The numbers of each column in order, ``[B, L]``: torch sorts faster along the last dimension."""
    return block_LB.T.contiguous().sort(dim=1).values


def uniform(chosen: np.ndarray, size: int) -> np.ndarray:
    """Equal weights on some models, ``[size]``."""
    weights = np.zeros(size)
    weights[chosen] = 1 / len(chosen)
    return weights


def within_reach(squared_KK: np.ndarray, shares_K: np.ndarray) -> np.ndarray:
    """Which models are not absurdly far from where most are, as numbers in order.

    Most are where the smallest ball around a model lies that holds more than half of the shares: near honest models, if
    these hold more than half.
    """
    order = np.argsort(squared_KK, axis=1, kind="stable")
    majority = (np.cumsum(shares_K[order], axis=1) > 0.5).argmax(axis=1)
    radius = np.take_along_axis(squared_KK, np.take_along_axis(order, majority[:, None], axis=1), axis=1)[:, 0]
    center = int(radius.argmin())
    near: np.ndarray = np.flatnonzero(squared_KK[center] <= FAR**2 * radius[center])
    return near


def squared_distances(block_KB: Tensor, left: Tensor, right: Tensor) -> Tensor:
    """``sum_c (x_i[c] - x_j[c])^2`` over the columns of a block, for pairs of models; float64 ``[pairs]``.

    The columns are added up by halves, entry by entry, so that a pair's sum has the same bits whichever others are
    computed with it.

    Args:
        block_KB: models.
        left: i of each pair, int64 ``[pairs]``.
        right: j of each pair.
    """
    rows = block_KB.double()
    squares = (rows[left] - rows[right]).square_()
    squares = torch.nn.functional.pad(squares, (0, (1 << (squares.shape[1] - 1).bit_length()) - squares.shape[1]))
    while (half := squares.shape[1] // 2) > 0:
        squares = squares[:, :half] + squares[:, half:]
    return squares[:, 0]
