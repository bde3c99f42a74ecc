"""Sub-model strategies against their equations."""

import math
from dataclasses import replace
from functools import partial

import numpy as np
import pytest
import torch
from single_fit import check_fit

from lightning_fed import DynamicReductionStrategy, FedP3Strategy, HeteroFLStrategy, InCoStrategy
from lightning_fed.federation.plan.randomness import Stream, derive_seed, permutation
from lightning_fed.strategies.submodels.inco import cross_layer
from lightning_fed.strategies.submodels.sizes import kept
from lightning_fed.testing.check import SEED
from lightning_fed.testing.problem import BATCH, CLASSES, FEATURES, HIDDEN, batch_statistics

SIZES = (1.0, 0.6, 0.25)
ENDS = np.cumsum([HIDDEN * FEATURES, HIDDEN, CLASSES * HIDDEN])


def masked_training(problem, gains, is_static=False, by_samples=False):
    """``gains(problem, x, client, round)`` is 0 for what a client lacks, and else the factor of its weight."""
    x, y, seen = problem.initial, [problem.initial] * problem.num_clients, []
    for round in range(problem.rounds):
        S = problem.cohort(round)
        a = {i: gains(problem, x.weights, i, round) for i in S}
        for i in S:

            def gradient(w, minibatch, a=a[i]):
                return a * problem.gradient(a * w, (problem.normalized(minibatch[0]), minibatch[1]))

            y[i] = problem.train(y[i].receive(x), i, round, gradient=gradient)
        n = {i: (a[i] > 0) * (problem.sizes[i] if by_samples else 1) for i in S}
        holders, total = sum(n.values()), sum(n[i] * y[i].weights for i in S)
        statistics = np.mean([y[i].statistics for i in S], axis=0)
        if is_static and problem.norm:
            chunks = [c for i in S for c in np.split(problem.samples(i)[0], range(BATCH, problem.sizes[i], BATCH))]
            statistics = np.average([*map(batch_statistics, chunks)], axis=0, weights=[*map(len, chunks)])
        x = replace(x, weights=np.where(holders, total / np.maximum(holders, 1), x.weights), statistics=statistics)
        seen.append(x)
    if not is_static:
        return {"global": seen}
    return {"global": seen, "evaluated": [[with_own_classes(problem, x, i) for i in range(len(y))] for x in seen]}


def with_own_classes(problem, x, client):
    held = np.isin(range(CLASSES), problem.samples(client)[1])
    return replace(x, weights=x.weights * np.concatenate([np.ones(ENDS[1]), held.repeat(HIDDEN), held]))


def narrow(problem, x, client, round):
    width = SIZES[derive_seed(Stream.ROLE, SEED, round, client) % 3]
    hidden, held = np.arange(HIDDEN) < math.ceil(width * HIDDEN), np.isin(range(CLASSES), problem.samples(client)[1])
    return np.concatenate([hidden.repeat(FEATURES) / width, hidden / width, np.outer(held, hidden).ravel(), held])


def magnitude(problem, x, client, round):
    U, b, V, c = np.split(np.abs(x), ENDS)
    U, V = (w >= np.sort(w)[-math.ceil(SIZES[client % 3] * len(w))] for w in (U, V))
    return np.concatenate([U, np.ones_like(b), V, np.ones_like(c)])


def rotating(problem, x, client, round):
    masks = np.split(np.ones(len(x)), ENDS)
    for index in (0, 2):
        size = len(masks[index])
        counts = [math.ceil(SIZES[1 + i % 2] * size) for i in problem.cohort(round) if i <= client]
        window = np.arange(sum(counts[:-1]), sum(counts)) % size
        masks[index] = np.isin(permutation(size, Stream.SERVER, SEED, round, index), window)
    return np.concatenate(masks)


def everything(problem, x, client, round):
    return np.ones(len(x))


def masked_bytes(gains, problem, round):
    total = 0
    for i in problem.cohort(round):
        total += 2 * 8 * np.count_nonzero(gains(problem, problem.start, i, round))
        total += 0 if gains is narrow else 2 * problem.statistics_bytes
        total += 2 * 2 if gains is magnitude and i % 3 else 0  # the bitmaps of two matrices of 12 elements
    return total


CASES = {
    "heterofl": (partial(HeteroFLStrategy, widths=SIZES, dynamic=True, evaluate="personal"), narrow),
    "magnitude": (partial(DynamicReductionStrategy, densities=SIZES), magnitude),
    "rotating": (partial(DynamicReductionStrategy, densities=SIZES[1:], masks="rotating"), rotating),
    # With one hidden layer these two average whole models; test_submodel_networks.py has deeper networks.
    "fedp3": (FedP3Strategy, everything),
    "inco": (InCoStrategy, everything),
}


@pytest.mark.parametrize("name", CASES)
def test_equations(name, check_algorithm):
    make, gains = CASES[name]
    equations = partial(masked_training, gains=gains, is_static=gains is narrow)
    check_algorithm(make, equations, partial(masked_bytes, gains))


def fedp3(problem):
    x, y, seen = problem.initial, [problem.initial] * problem.num_clients, {"global": [], "evaluated": []}

    def with_head(model, weights):
        return replace(model, weights=np.concatenate([model.weights[: ENDS[1]], weights[ENDS[1] :]]))

    for round in range(problem.rounds):
        S = problem.cohort(round)
        for i in S:
            y[i] = problem.train(y[i].receive(with_head(x, y[i].weights)), i, round)
        mean = problem.average([y[i] for i in S], np.full(len(S), 1 / len(S)))
        x = with_head(mean, np.mean([model.weights for model in y], axis=0))
        seen["global"].append(x)
        seen["evaluated"].append([*y])
    return seen


def test_fedp3_keeps_heads_and_evaluates_the_trained_models(check_algorithm):
    def sent(problem, round):
        return 2 * len(problem.cohort(round)) * (8 * ENDS[1] + problem.statistics_bytes)

    check_algorithm(partial(FedP3Strategy, personal_head=True, evaluate="personal"), fedp3, sent)


@pytest.mark.parametrize(
    ("g", "rule", "expected"),
    [
        ([0.5, -1, 0.5], "projection", [0.833333, -0.333333, 0.166667]),
        ([0.5, 1, 0.5], "projection", [0.5, 1, 0.5]),
        ([0.5, -1, 0.5], "normalized", [1, -1, 0.5]),
        ([0.5, 1, 0.5], "normalized", [1, 2, 0.5]),
        ([7.0, 14, -7], "normalized", [24, 48, -24]),  # theta is 5 instead of 7
        ([0.0, 0, 0], "normalized", [0, 0, 0]),
    ],
)
def test_cross_layer_update(g, rule, expected):
    np.testing.assert_allclose(
        cross_layer(torch.tensor(g).double(), torch.tensor([1.0, 2, -1]).double(), rule, None), expected, atol=1e-6
    )


def test_heterofl_without_a_scaler_and_weighted_by_samples():
    equations = partial(masked_training, gains=lambda *args: narrow(*args) > 0, is_static=True, by_samples=True)
    check_fit(CASES["heterofl"][0], equations, scaler=False, weighting="samples")


def test_sizes_are_rounded_up_but_not_for_a_rounding_error():
    assert [kept(fraction, 100) for fraction in (1e-12, 0.07, 0.071)] == [1, 7, 8]
