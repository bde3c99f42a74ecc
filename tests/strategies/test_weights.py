"""Rules of clients' weights equal their papers: NumPy equations here, all ways to train in check_algorithm.

Symbols as in the papers; N clients, S the cohort, K local steps, n samples, p shares of the cohort's samples.
"""

from __future__ import annotations

import warnings
from typing import Any

import numpy as np
import pytest
import torch
from federations import Classifier, clients, loaders, samples, silent_trainer
from server_equations import rows
from single_fit import check_fit
from torch.utils.data import DataLoader, TensorDataset

from lightning_fed import IDA, FedAU, FedAvgStrategy, FedCE, FedDisco, FedNova
from lightning_fed.data import ClientLoaders
from lightning_fed.strategies.weights.fedce import cosines_with_others
from lightning_fed.testing import Problem
from lightning_fed.testing.problem import CLASSES, FEATURES, HIDDEN, SIZES, heterogeneous_data
from lightning_fed.testing.training import train


def fednova(problem: Problem) -> np.ndarray:
    """Wang et al. 2020 with a_i = (1, ..., 1)."""
    x, models = problem.start, []
    for round in range(problem.rounds):
        S = problem.cohort(round)
        p, K = problem.weights(S), [len(problem.minibatches(i, round)) for i in S]
        d = [(x - problem.local_sgd(x, i, round)) / K_i for i, K_i in zip(S, K)]
        x = x - (p @ K) * (p @ d)
        models.append(x)
    return np.stack(models)


def fedau(problem: Problem, cutoff: int | None) -> np.ndarray:
    """Wang, Ji 2024, Algorithm 2: the intervals themselves, client by client."""
    N, x, models = problem.num_clients, problem.start, []
    absent, intervals = [0] * N, [[] for _ in range(N)]
    for round in range(problem.rounds):
        S, total = problem.cohort(round), 0 * x
        for n in range(N):
            absent[n] += 1
            if n in S:
                total += (np.mean(intervals[n]) if intervals[n] else 1) * (problem.local_sgd(x, n, round) - x)
            if n in S or absent[n] == cutoff:
                intervals[n].append(absent[n])
                absent[n] = 0
        x = x + total / N
        models.append(x)
    return np.stack(models)


def feddisco(problem: Problem, a: float, b: float, is_uniform: bool = True) -> np.ndarray:
    """Ye et al. 2023, with the published code's share of all divergences."""
    _, labels, shards = heterogeneous_data()
    q = np.stack([np.bincount(labels[shard], minlength=CLASSES) / len(shard) for shard in shards])
    target = np.full(CLASSES, 1 / CLASSES) if is_uniform else SIZES @ q / SIZES.sum()
    kl = np.array([sum(share * np.log(share / t) for share, t in zip(row, target) if share) for row in q])
    x, models = problem.start, []
    for round in range(problem.rounds):
        S = problem.cohort(round)
        p = np.maximum(0, problem.weights(S) - a * kl[S] / kl[S].sum() + b)
        x = p / p.sum() @ [problem.local_sgd(x, i, round) for i in S]
        models.append(x)
    return np.stack(models)


def ida(problem: Problem) -> np.ndarray:
    """Yeganeh et al. 2020, with Euclidean distances."""
    x, models = problem.start, []
    for round in range(problem.rounds):
        y = np.stack([problem.local_sgd(x, i, round) for i in problem.cohort(round)])
        d = np.linalg.norm(y - y.mean(axis=0), axis=1)
        p = 1 / (d / d.mean() + 0.2)
        x = p / p.sum() @ y
        models.append(x)
    return np.stack(models)


def loss(y: np.ndarray, client: int) -> float:
    """Mean cross-entropy of the network of a Problem on all samples of a client."""
    inputs, labels, shards = heterogeneous_data()
    U, b, V, c = np.split(y, np.cumsum([HIDDEN * FEATURES, HIDDEN, CLASSES * HIDDEN]))
    hidden = np.tanh(inputs[shards[client]] @ U.reshape(HIDDEN, FEATURES).T + b)
    logits = hidden @ V.reshape(CLASSES, HIDDEN).T + c
    own = logits[np.arange(len(logits)), labels[shards[client]]]
    return float(np.mean(np.log(np.exp(logits).sum(axis=1)) - own))


def fedce(problem: Problem) -> np.ndarray:
    """Jiang et al. 2023, as NVIDIA FLARE has it, but for the loss, which is that of the training data."""
    N, x, models, cosines = problem.num_clients, problem.start, [], []
    p, e = np.full(N, 1 / N), np.ones(N)
    for round in range(problem.rounds):
        D = np.stack([problem.local_sgd(x, i, round) for i in range(N)]) - x
        others = p @ D - p[:, None] * D
        cosines.append((D * others).sum(axis=1) / np.linalg.norm(D, axis=1) / np.linalg.norm(others, axis=1))
        c = 1 - np.mean(cosines, axis=0)
        p = (c / c.sum() + e / e.sum()) / 2
        y, x = x + D, x + p @ D
        e = np.array([loss((x - p[i] * y[i]) / (1 - p[i]), i) for i in range(N)])
        models.append(x)
    return np.stack(models)


@pytest.mark.parametrize(
    ("weighting", "equations", "bytes_per_round"),
    [
        pytest.param(FedNova(), fednova, rows(2), id="fednova"),
        pytest.param(FedAU(cutoff=2), lambda p: fedau(p, 2), rows(2), id="fedau"),
        pytest.param(FedDisco(a=0.7, b=0.05), lambda p: feddisco(p, 0.7, 0.05), None, id="feddisco"),
        pytest.param(IDA(eps=0.2), ida, rows(2), id="ida"),
        pytest.param(FedCE(), fedce, rows(2), id="fedce"),
    ],
)
def test_the_rule_is_the_papers(weighting, equations, bytes_per_round, check_algorithm) -> None:
    leave_out = ["sampled cohort"] if "full_participation" in weighting.needs else []
    print(check_algorithm(lambda **f: FedAvgStrategy(weighting=weighting, **f), equations, bytes_per_round, leave_out))


def test_the_target_of_feddisco_is_the_data_of_all_clients_in_any_cohort() -> None:
    weighting = FedDisco(a=0.7, b=0.05, target="data")
    strategy = FedAvgStrategy(weighting=weighting, num_clients=len(SIZES), cohort_size=3, seed=0)
    problem = Problem([seen.turns for seen in train(strategy, (0.3, 0.3)).rounds.values()])
    np.testing.assert_allclose(strategy.x, feddisco(problem, 0.7, 0.05, is_uniform=False)[-1], rtol=0, atol=1e-10)


def digits(weights: np.ndarray) -> list[float]:
    return np.round(weights / weights.sum(), 6).tolist()


def test_weights_have_the_known_digits() -> None:
    counts = np.array([(10, 0, 0), (5, 5, 0), (2, 3, 15), (4, 4, 2)])
    everybody = counts.sum(axis=0) / counts.sum()
    assert digits(FedDisco().weights(counts, np.full(3, 1 / 3))) == [0.01475, 0.215754, 0.448833, 0.320663]
    assert digits(FedDisco().weights(counts, everybody)) == [0.06253, 0.19156, 0.43714, 0.30877]
    updates = np.array([(1, 0, 0), (1, 0.2, 0), (0.8, 0, 0.1), (3, -2, 1)])
    assert digits(IDA(eps=1e-9).weights(updates @ updates.T)) == [0.33504, 0.277496, 0.286861, 0.100603]


def test_contributions_have_the_known_digits() -> None:
    updates, losses = np.array([(1, 0), (1, 1), (-1, 0.5)]), np.array([0.9, 0.6, 0.8])
    cosines = cosines_with_others(updates @ updates.T, np.ones(3))
    np.testing.assert_allclose(cosines, (0, 0.707107, -0.6), rtol=0, atol=6e-7)
    assert digits(FedCE("plus").weights(cosines, losses)) == [0.36849, 0.181058, 0.450453]
    assert digits(FedCE("times").weights(cosines, losses)) == [0.382046, 0.074599, 0.543355]


def test_clients_that_have_not_moved_apart_count_the_same() -> None:
    assert digits(IDA().weights(np.ones((4, 4)))) == [0.25] * 4


def test_labels_are_asked_for_before_the_first_step() -> None:
    class Untouched(Classifier):
        def training_step(self, batch: Any, batch_idx: int) -> torch.Tensor:
            raise AssertionError("a step was taken")

    data = DataLoader(TensorDataset(torch.randn(8, 64), torch.randn(8)), batch_size=2)
    trainer = silent_trainer(FedAvgStrategy(weighting=FedDisco(), num_clients=2), max_epochs=1)
    with pytest.raises(ValueError, match=r"weighting=FedDisco\(a=0.5.* needs labels, .* Use weighting='samples'"):
        trainer.fit(Untouched(), data)


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        (
            {"weighting": FedDisco(a=9, b=0)},
            r"weighting=FedDisco\(a=9, .* round 0 the weights \[0.0, 0.0\], .* not all 0",
        ),
        ({"weighting": FedCE(), "cohort_size": 1}, r"weighting=FedCE\(.* requires full participation"),
        ({"weighting": FedAU(), "on_peer_loss": "drop"}, r"weighting=FedAU\(.* requires all ranks to stay alive"),
    ],
)
def test_what_cannot_be_weighed_is_refused(settings: dict[str, Any], expected: str) -> None:
    with pytest.raises(ValueError, match=expected):
        silent_trainer(FedAvgStrategy(num_clients=2, **settings), max_epochs=1).fit(
            Classifier(momentum=0.9), *loaders(clients(2))
        )


def test_fedau_without_a_cutoff() -> None:
    check_fit(FedAvgStrategy, lambda problem: fedau(problem, None), weighting=FedAU(), cohort_size=2)


def test_feddisco_gives_no_negative_weight() -> None:
    """The first client has all of the discrepancy, so its weight would be 0.25 - 0.5 + 0.1."""
    weights = FedDisco().weights(np.array([(2, 0), (3, 3)]), np.full(2, 0.5))
    np.testing.assert_allclose(weights, [0, 0.85])


def test_fedce_warns_of_negative_losses() -> None:
    class Negative(Classifier):
        def training_step(self, *args: Any) -> torch.Tensor:
            return super().training_step(*args) - 10

    strategy = FedAvgStrategy(weighting=FedCE(), num_clients=3)
    with pytest.warns(UserWarning, match="negative loss"):
        silent_trainer(strategy, max_epochs=1).fit(Negative(), *loaders(clients(3)))


def test_fedce_leaves_a_client_out_of_the_mean_and_not_of_the_server_optimizers_model() -> None:
    def losses(**options: Any) -> np.ndarray:
        torch.manual_seed(0)
        strategy = FedAvgStrategy(weighting=FedCE(), num_clients=3, seed=0, **options)
        silent_trainer(strategy, max_epochs=1).fit(Classifier(), *loaders(clients(3)))
        return strategy.client_weights.history[3]

    np.testing.assert_allclose(losses(server_optimizer=lambda x: torch.optim.SGD(x, lr=3.0)), losses(), rtol=1e-5)


def test_feddisco_warns_if_a_fit_resumes_with_other_labels(tmp_path) -> None:
    def fit(labels, epochs, **resume):
        data = [DataLoader(TensorDataset(samples(8).tensors[0], each), 4) for each in (torch.arange(8) % 2, labels)]
        trainer = silent_trainer(FedAvgStrategy(weighting=FedDisco()), max_epochs=epochs)
        trainer.fit(Classifier(), ClientLoaders(data), **resume)
        return trainer

    fit(torch.arange(8) // 6, 1).save_checkpoint(path := tmp_path / "saved.ckpt")
    with warnings.catch_warnings():
        warnings.filterwarnings("error", "FedDisco keeps")
        fit(torch.arange(8) // 6, 2, ckpt_path=path)
    with pytest.warns(UserWarning, match="FedDisco keeps the checkpoint's label counts"):
        fit(torch.arange(8) // 7, 2, ckpt_path=path)
