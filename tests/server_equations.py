"""What the NumPy equations of algorithms with a server share."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np

from lightning_fed.testing import Problem
from lightning_fed.testing.problem import Minibatch


def at_worst_point(problem: Problem, y: np.ndarray, minibatch: Minibatch, rho: float, share: float = 1.0) -> np.ndarray:
    """The gradient at ``y + rho g / ||g||``, or a mixture with that at y."""
    g = problem.gradient(y, minibatch)
    return (1 - share) * g + share * problem.gradient(y + rho * g / np.linalg.norm(g), minibatch) if rho else g


def rows(count: int) -> Callable[[Problem, int], int]:
    """Bytes of a round in which each client of the cohort sends and gets so many rows in all."""
    return lambda problem, round: count * len(problem.cohort(round)) * 8 * len(problem.start)


def clipped(update: np.ndarray, max_norm: float) -> np.ndarray:
    return update * max_norm / max(max_norm, np.linalg.norm(update))
