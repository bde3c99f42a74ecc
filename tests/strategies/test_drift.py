"""Drift correction equals its papers: NumPy equations here, all ways to train in check_algorithm.

Symbols as in the papers; N clients, S the cohort, K local steps.
"""

from __future__ import annotations

import numpy as np
import pytest
from federations import FastClassifier, clients, loaders, silent_trainer
from server_equations import at_worst_point, rows

from lightning_fed import (
    FedAMDStrategy,
    FedCMStrategy,
    FedDynStrategy,
    FedGammaStrategy,
    FedInitStrategy,
    FedMoSWAStrategy,
    FedSMOOStrategy,
    FedSpeedStrategy,
    FedSWAStrategy,
    MoFedSAMStrategy,
    PowerOfChoice,
    ScaffoldMStrategy,
    ScaffoldStrategy,
)
from lightning_fed.federation.plan.randomness import Stream, derive_seed
from lightning_fed.federation.steps.rules import SharpnessAwareRule
from lightning_fed.testing import Problem
from lightning_fed.testing.check import SEED


def scaffold(problem: Problem, eta_g: float = 1.0, rho: float = 0.0) -> np.ndarray:
    """Karimireddy et al. 2020, Algorithm 1, option II."""
    N, x, models = problem.num_clients, problem.start, []
    c, c_i = 0 * x, np.zeros((N, len(x)))
    for round in range(problem.rounds):
        S = problem.cohort(round)
        dy, dc = [], []
        for i in S:
            y, minibatches = x, problem.minibatches(i, round)
            for minibatch in minibatches:
                y = y - problem.rates * (at_worst_point(problem, y, minibatch, rho) - c_i[i] + c)
            new = c_i[i] - c + (x - y) / (len(minibatches) * problem.rates)
            dy.append(y - x)
            dc.append(new - c_i[i])
            c_i[i] = new
        x = x + eta_g * np.mean(dy, axis=0)
        c = c + len(S) / N * np.mean(dc, axis=0)
        np.testing.assert_allclose(c, c_i.mean(axis=0), atol=1e-14)
        models.append(x)
    return np.stack(models)


def fedspeed(problem: Problem, alpha: float, rho: float = 0.0, share: float = 1.0, by_size: bool = False) -> np.ndarray:
    """Sun et al. 2023; without rho FedDyn (Acar et al. 2021). The server has the mean of all N clients' drifts."""
    N, x, models = problem.num_clients, problem.start, []
    h_i, alphas = np.zeros((N, len(x))), alpha / (problem.sizes / problem.sizes.mean() if by_size else np.ones(N))
    for round in range(problem.rounds):
        ys = []
        for i in problem.cohort(round):
            y = x
            for minibatch in problem.minibatches(i, round):
                g = at_worst_point(problem, y, minibatch, rho, share)
                y = y - problem.rates * (g + alphas[i] * (y - x) + alphas[i] * h_i[i])
            h_i[i] += y - x
            ys.append(y)
        x = np.mean(ys, axis=0) + h_i.mean(axis=0)
        models.append(x)
    return np.stack(models)


def fedcm(problem: Problem, beta: float, rho: float = 0.0) -> np.ndarray:
    """Xu et al. 2021; with rho MoFedSAM (Qu et al. 2022)."""
    x, m, models = problem.start, 0 * problem.start, []
    for round in range(problem.rounds):
        S = problem.cohort(round)
        p, ys = problem.weights(S), []
        for i in S:
            y = x
            for minibatch in problem.minibatches(i, round):
                y = y - problem.rates * (beta * at_worst_point(problem, y, minibatch, rho) + (1 - beta) * m)
            ys.append(y)
        y = p @ ys
        K = p @ [len(problem.minibatches(i, round)) for i in S]
        m, x = (x - y) / (K * problem.rates), y
        models.append(x)
    return np.stack(models)


def scaffold_m(problem: Problem, beta: float) -> np.ndarray:
    """Cheng et al. 2024; c_i is the plain mean of the client's gradients."""
    N, x, models = problem.num_clients, problem.start, []
    c, m, c_i = 0 * x, 0 * x, np.zeros((N, len(x)))
    for round in range(problem.rounds):
        S, ys, steps = problem.cohort(round), [], []
        old = c_i.copy()
        for i in S:
            y, gradients = x, []
            for minibatch in problem.minibatches(i, round):
                gradients.append(problem.gradient(y, minibatch))
                y = y - problem.rates * (beta * (gradients[-1] - old[i] + c) + (1 - beta) * m)
            c_i[i] = np.mean(gradients, axis=0)
            ys.append(y)
            steps.append(len(gradients))
        c = c + (c_i - old).sum(axis=0) / N
        y = np.mean(ys, axis=0)
        m, x = (x - y) / (np.mean(steps) * problem.rates), y
        models.append(x)
    return np.stack(models)


def fedinit(problem: Problem, beta: float) -> np.ndarray:
    """Sun, Shen, Tao 2023."""
    x, models = problem.start, []
    last = np.tile(x, (problem.num_clients, 1))
    for round in range(problem.rounds):
        S = problem.cohort(round)
        for i in S:
            last[i] = problem.local_sgd(x + beta * (x - last[i]), i, round)
        x = problem.weights(S) @ last[S]
        models.append(x)
    return np.stack(models)


def fedswa(problem: Problem, rho: float, alpha: float) -> np.ndarray:
    """Liu et al. 2025."""
    x, models = problem.start, []
    for round in range(problem.rounds):
        S, ys = problem.cohort(round), []
        for i in S:
            y, minibatches = x, problem.minibatches(i, round)
            K = len(minibatches)
            for k, minibatch in enumerate(minibatches):
                y = y - problem.rates * ((1 - k / K) + k / K * rho) * problem.gradient(y, minibatch)
            ys.append(y)
        x = (1 - alpha) * x + alpha * problem.weights(S) @ ys
        models.append(x)
    return np.stack(models)


def fedmoswa(problem: Problem, rho: float, alpha: float, gamma: float) -> np.ndarray:
    """Liu et al. 2025."""
    x, m, models = problem.start, 0 * problem.start, []
    c_i = np.zeros((problem.num_clients, len(x)))
    for round in range(problem.rounds):
        S, ys = problem.cohort(round), []
        for i in S:
            y, minibatches = x, problem.minibatches(i, round)
            K = len(minibatches)
            eta = [problem.rates * ((1 - k / K) + k / K * rho) for k in range(K)]
            for eta_k, minibatch in zip(eta, minibatches):
                y = y - eta_k * (problem.gradient(y, minibatch) - c_i[i] + m)
            c_i[i] = c_i[i] - m + (x - y) / sum(eta)
            ys.append(y)
        m = m + gamma * np.mean(c_i[S] - m, axis=0)
        x = x + alpha * (np.mean(ys, axis=0) - x)
        models.append(x)
    return np.stack(models)


def fedsmoo(problem: Problem, alpha: float, rho: float) -> np.ndarray:
    """Sun et al., ICML 2023, as in the authors' code."""
    N, x, models = problem.num_clients, problem.start, []
    s, h_i, mu_i = 0 * x, np.zeros((N, len(x))), np.zeros((N, len(x)))
    for round in range(problem.rounds):
        S, ys = problem.cohort(round), []
        for i in S:
            y = x
            for minibatch in problem.minibatches(i, round):
                d = problem.gradient(y, minibatch) - mu_i[i] - s
                e = rho * d / np.linalg.norm(d)
                mu_i[i] += e - s
                y = y - problem.rates * (problem.gradient(y + e, minibatch) + alpha * (y - x + h_i[i]))
            h_i[i] += y - x
            ys.append(y)
        mu = mu_i[S].mean(axis=0)
        s = rho * mu / np.linalg.norm(mu)
        x = np.mean(ys, axis=0) + h_i.mean(axis=0)
        models.append(x)
    return np.stack(models)


def fedamd(problem: Problem, probability: float) -> np.ndarray:
    """Wu et al. 2023, with a round before the first one that measures all V_i."""
    N, x, models = problem.num_clients, problem.start, []
    V_i = np.zeros((N, len(x)))
    for round in range(problem.rounds):
        G, ys = V_i.mean(axis=0), []
        anchors = np.random.default_rng(derive_seed(Stream.ROLE, SEED, round)).random(N) < probability
        for i in problem.cohort(round):
            minibatches = problem.minibatches(i, round)
            if round == 0 or anchors[i]:
                V_i[i] = np.mean([problem.gradient(x, minibatch) for minibatch in minibatches], axis=0)
                continue
            last_y, y, v = x, x, G
            for minibatch in minibatches:
                v = v + problem.gradient(y, minibatch) - problem.gradient(last_y, minibatch)
                last_y, y = y, y - problem.rates * v
            ys.append(y)
        x = np.mean(ys, axis=0) if ys else x
        models.append(x)
    return np.stack(models)


CASES = [
    pytest.param(lambda **f: ScaffoldStrategy(server_lr=0.9, **f), lambda p: scaffold(p, 0.9), rows(4), id="scaffold"),
    pytest.param(
        lambda **f: ScaffoldStrategy(local_rule=SharpnessAwareRule(0.1), **f),
        lambda p: scaffold(p, rho=0.1),
        rows(4),
        id="scaffold+sam",
    ),
    pytest.param(lambda **f: FedDynStrategy(alpha=0.2, **f), lambda p: fedspeed(p, 0.2), rows(2), id="feddyn"),
    pytest.param(
        lambda **f: FedDynStrategy(alpha=0.2, weighting="samples", **f),
        lambda p: fedspeed(p, 0.2, by_size=True),
        rows(2),
        id="feddyn by size",
    ),
    pytest.param(
        lambda **f: FedSpeedStrategy(rho=0.15, share=0.7, alpha=0.2, **f),
        lambda p: fedspeed(p, 0.2, 0.15, 0.7),
        rows(2),
        id="fedspeed",
    ),
    pytest.param(lambda **f: FedCMStrategy(beta=0.3, **f), lambda p: fedcm(p, 0.3), rows(3), id="fedcm"),
    pytest.param(
        lambda **f: FedSMOOStrategy(rho=0.15, alpha=0.2, **f), lambda p: fedsmoo(p, 0.2, 0.15), rows(4), id="fedsmoo"
    ),
    pytest.param(lambda **f: FedAMDStrategy(anchors=0.4, **f), lambda p: fedamd(p, 0.4), rows(3), id="fedamd"),
    pytest.param(lambda **f: FedInitStrategy(beta=0.2, **f), lambda p: fedinit(p, 0.2), rows(2), id="fedinit"),
    pytest.param(
        lambda **f: FedSWAStrategy(rho=0.2, server_lr=1.3, **f),
        lambda p: fedswa(p, 0.2, 1.3),
        rows(2),
        id="fedswa",
    ),
    pytest.param(
        lambda **f: FedMoSWAStrategy(gamma=0.3, rho=0.2, server_lr=1.3, **f),
        lambda p: fedmoswa(p, 0.2, 1.3, 0.3),
        rows(4),
        id="fedmoswa",
    ),
    pytest.param(lambda **f: ScaffoldMStrategy(beta=0.3, **f), lambda p: scaffold_m(p, 0.3), rows(4), id="scaffold-m"),
    pytest.param(
        lambda **f: FedGammaStrategy(rho=0.15, server_lr=0.9, **f),
        lambda p: scaffold(p, 0.9, 0.15),
        rows(4),
        id="fedgamma",
    ),
    pytest.param(
        lambda **f: MoFedSAMStrategy(rho=0.15, beta=0.3, **f), lambda p: fedcm(p, 0.3, 0.15), rows(3), id="mofedsam"
    ),
]


@pytest.mark.parametrize(("make", "equations", "bytes_per_round"), CASES)
def test_the_algorithm_is_the_papers(make, equations, bytes_per_round, check_algorithm) -> None:
    print(check_algorithm(make, equations, bytes_per_round))


@pytest.mark.parametrize(
    ("settings", "ages"),
    [
        ({}, []),
        ({"cohort_size": 2}, ["25"]),
        ({"cohort_size": 2, "anchors": 0.8}, []),
        ({"cohort_fraction": 0.1, "anchors": 0.8}, ["12.5"]),
        ({"participation": PowerOfChoice(2, 3)}, ["25"]),
        ({"anchors": 0.05}, ["20"]),
    ],
)
def test_fedamd_warns_of_stale_gradients(settings, ages, recwarn) -> None:
    strategy = FedAMDStrategy(num_clients=10, local_steps=1, **settings)
    trainer = silent_trainer(strategy, max_epochs=2, limit_val_batches=0)
    trainer.fit(FastClassifier(norm=False), loaders(clients(10))[0])
    stale = [str(warning.message) for warning in recwarn if "stale" in str(warning.message)]
    assert [text.partition("every ")[2].split()[0] for text in stale] == ages
