"""CO2 equals its paper: NumPy equations here, all ways to train in check_algorithm."""

import numpy as np
from server_equations import clipped, rows
from single_fit import check_fit

from lightning_fed import CO2Strategy, FedNova, OverlappedStrategy
from lightning_fed.testing import Problem


def co2(problem: Problem) -> np.ndarray:
    """Sun et al., ICLR 2024, with momentum 0.4, gap 2 and clip 0.01: steps along the last round's mean change d."""
    x, m, d, models = problem.start, 0 * problem.start, 0 * problem.start, []
    for round in range(problem.rounds):
        S = problem.cohort(round)
        m = 0.4 * m + d / 2
        d = x - problem.weights(S) @ [problem.local_sgd(x, i, round) for i in S]
        x = x - 0.9 * np.clip(m, -0.01, 0.01)
        models.append(x)
    return np.stack(models)


def test_co2_is_the_papers(check_algorithm) -> None:
    print(check_algorithm(lambda **f: CO2Strategy(0.4, server_lr=0.9, gap=2.0, clip=0.01, **f), co2, rows(2)))


def test_delayed_updates_are_clipped_and_keep_the_scale_of_their_weights() -> None:
    """FedNova's weights do not sum to 1."""

    def equations(problem: Problem) -> np.ndarray:
        x, update, models = problem.start, 0, []
        for round in range(problem.rounds):
            S = problem.cohort(round)
            p, K = problem.weights(S), np.array([len(problem.minibatches(i, round)) for i in S])
            x, update = x + update, (p @ K) * (p / K) @ [clipped(problem.local_sgd(x, i, round) - x, 0.4) for i in S]
            models.append(x)
        return np.stack(models)

    check_fit(OverlappedStrategy, equations, rows(2), weighting=FedNova(), max_update_norm=0.4, cohort_size=3)
