"""Centered clipping against its equations in NumPy, at a server and in gossip."""

from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from lightning_fed import CenteredClipping, FedAvgStrategy, GossipStrategy, MoDeSTStrategy, ScaffoldStrategy
from lightning_fed.federation.exchange.loopback import LoopbackExchange
from lightning_fed.federation.exchange.robust_mixing import COLUMNS, robust_mix_
from lightning_fed.federation.plan.layout import Layout
from lightning_fed.strategies.server.aggregation import RobustMean
from lightning_fed.testing.problem import ReferenceModel


def clipped_mean(points, v, tau=None):
    norms = [np.linalg.norm(point - v) for point in points]
    tau = sorted(norms)[(len(points) - 1) // 2] if tau is None else tau
    return v + np.mean([(point - v) * min(1, tau / max(norm, 1e-300)) for point, norm in zip(points, norms)], axis=0)


def server(problem, tau):
    """In the paper's terms, on updates. The BatchNorm mode adds client momentum."""
    x, v, clients, models = problem.initial, 0 * problem.start, [problem.initial] * problem.num_clients, []
    for round in range(problem.rounds):
        S = problem.cohort(round)
        for i in S:
            clients[i] = problem.train(clients[i].receive(x), i, round)
        v = clipped_mean([clients[i].weights - x.weights for i in S], v, tau)
        x = ReferenceModel(x.weights + v, clipped_mean([clients[i].statistics for i in S], x.statistics))
        models.append(x)
    return {"global": models}


def ring(problem, tau):
    N, history = problem.num_clients, []
    clients = [problem.initial] * N
    for round in range(problem.rounds):
        S = problem.cohort(round)
        y = {i: problem.train(clients[i], i, round) for i in S}
        for i in S:
            heard = [y[j % N] for j in (i - 1, i, i + 1) if j % N in S]
            weights = clipped_mean([model.weights for model in heard], y[i].weights, tau)
            statistics = clipped_mean([model.statistics for model in heard], y[i].statistics)
            clients[i] = ReferenceModel(weights, statistics, y[i].velocity)
        history.append(list(clients))
    return {"main": history}


@pytest.mark.parametrize("tau", [None, 0.2])
def test_a_server_follows_the_equations(tau, check_algorithm):
    check_algorithm(
        partial(FedAvgStrategy, robust=CenteredClipping(radius=tau), weighting="uniform"),
        partial(server, tau=tau),
        lambda problem, round: 2 * len(problem.cohort(round)) * (problem.start.nbytes + problem.statistics_bytes),
    )


@pytest.mark.parametrize("tau", [None, 0.2])
def test_gossip_follows_the_equations(tau, check_algorithm):
    def sent(problem, round):
        S = problem.cohort(round)
        edges = sum((i + 1) % problem.num_clients in S for i in S)
        return 2 * edges * (problem.start.nbytes + problem.statistics_bytes)

    make = partial(GossipStrategy, "ring", robust=CenteredClipping(radius=tau))
    # Sampling leaves clients of a ring with one neighbor, which the median radius rejects.
    check_algorithm(make, partial(ring, tau=tau), sent, leave_out=["sampled cohort"] if tau is None else [])


def test_a_message_of_several_vectors_is_clipped_as_one(check_algorithm):
    def scaffold(problem):
        x, models = problem.start, []
        c, c_i, v = 0 * x, np.zeros((problem.num_clients, len(x))), np.zeros(2 * len(x))
        for round in range(problem.rounds):
            messages = []
            for i in range(problem.num_clients):
                y = problem.local_sgd(x, i, round, lambda g, _, i=i, c=c: g - c_i[i] + c)
                change = (x - y) / (len(problem.minibatches(i, round)) * problem.rates) - c
                c_i[i] += change
                messages.append(np.concatenate([y - x, change]))
            v = clipped_mean(messages, v)
            x, c = x + v[: len(x)], c + v[len(x) :]
            models.append(x)
        return np.stack(models)

    others = ["two learning rates", "sampled cohort", "waves", "two ranks", "BatchNorm"]  # covered above
    check_algorithm(partial(ScaffoldStrategy, robust=CenteredClipping()), scaffold, leave_out=others)


def aggregate(mean, updates):
    federation = SimpleNamespace(exchange=LoopbackExchange(Layout(len(updates))))
    start = torch.zeros(updates.shape[1], dtype=torch.float64)
    return mean.of(torch.from_numpy(updates), start, np.ones(len(updates)) / len(updates), federation).numpy()


def test_known_values_of_three_rounds():
    updates, mean = np.array([[1, 0], [0, 1], [1, 1], [0.5, 0.5], [20, -20]]), RobustMean(CenteredClipping(radius=1.0))
    expected = [[0.582843, 0.3], [0.754812, 0.415471], [0.788151, 0.437563]]
    np.testing.assert_allclose([aggregate(mean, updates) for _ in range(3)], expected, rtol=0, atol=1e-6)


def test_a_large_radius_is_the_mean_and_equal_updates_stay():
    updates = np.random.default_rng(0).normal(size=(5, COLUMNS + 3))
    np.testing.assert_allclose(aggregate(RobustMean(CenteredClipping(radius=1e9)), updates), updates.mean(axis=0))
    np.testing.assert_allclose(aggregate(RobustMean(CenteredClipping()), updates), clipped_mean(updates, 0), atol=1e-12)
    assert not aggregate(RobustMean(CenteredClipping()), np.zeros((3, 2))).any()


@settings(max_examples=20, deadline=None)
@given(st.integers(3, 8), st.integers(-3, 300))
def test_a_minority_cannot_move_the_result_beyond_the_farthest_honest_model(size, exponent):
    models, honest = np.random.default_rng(size).normal(size=(size, 3)), size // 2 + 1
    models[honest:] = 10.0**exponent
    norm = partial(np.linalg.norm, axis=-1)
    assert norm(aggregate(RobustMean(CenteredClipping()), models)) <= norm(models[:honest]).max()
    rows = torch.from_numpy(models.copy())
    robust_mix_(CenteredClipping(), rows, np.full((size, size), 1 / size), LoopbackExchange(Layout(size)), (0, 0))
    assert norm(rows[0].numpy() - models[0]) <= norm(models[:honest] - models[0]).max()


def test_scale_multiplies_the_median_distance():
    updates = np.array([[1.0, 0], [0, 4], [-10, 0]])
    np.testing.assert_allclose(aggregate(RobustMean(CenteredClipping(scale=0.5)), updates), [-1 / 3, 2 / 3])
    with pytest.raises(ValueError, match="Set only one of them"):
        CenteredClipping(radius=1.0, scale=0.5)


def test_modest_rejects_it():
    with pytest.raises(ValueError, match=r"CenteredClipping\(radius=None, scale=1.0\) needs a center"):
        MoDeSTStrategy(num_clients=6, robust=CenteredClipping())
