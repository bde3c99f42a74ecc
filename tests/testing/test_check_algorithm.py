"""check_algorithm agrees with algorithms that are right, and says what is wrong with others.

The equations are what a researcher would write: NumPy and the problem, neither torch nor this package.
"""

from __future__ import annotations

import os
import random
from collections.abc import Callable
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import psutil
import pytest
import torch
from torch import Tensor

from lightning_fed import DFedSAMStrategy, EControlStrategy, FedAvgStrategy, GossipStrategy, ServerStrategy
from lightning_fed.compression import TopK
from lightning_fed.federation.steps.rules import LocalRule
from lightning_fed.federation.strategy import FederatedStrategy
from lightning_fed.testing import Problem, check_algorithm
from lightning_fed.testing.ranks import CANNOT_DIFFERENTIATE

ALL_BUT_RANKS = ["two learning rates", "sampled cohort", "waves", "resumed", "BatchNorm"]


# -------------------------------------------------------------------------------------------------------- the papers


def server(problem: Problem, by_samples: bool = True, beta: float = 0, mu: float = 0, scale: Any = None) -> np.ndarray:
    """FedAvg; with a momentum beta FedAvgM, with a proximal term mu FedProx."""
    x, m, models = problem.start, 0.0, []
    for round in range(problem.rounds):
        cohort = problem.cohort(round)
        p = problem.weights(cohort) if by_samples else np.full(len(cohort), 1 / len(cohort))
        proximal = scale or (lambda g, y, x=x: g + mu * (y - x))
        m = beta * m + x - p @ [problem.local_sgd(x, k, round, proximal) for k in cohort]
        x = x - m
        models.append(x)
    return np.stack(models)


def ring(X: np.ndarray, cohort: np.ndarray) -> np.ndarray:
    """``x_i <- (x_{i-1} + x_i + x_{i+1}) / 3``; an absent neighbour's third stays with the client itself."""
    mixed = X.copy()
    for i in cohort:
        for j in ((i - 1) % len(X), (i + 1) % len(X)):
            mixed[i] += (X[j] - X[i]) / 3 if j in cohort else 0
    return mixed


def gossip(problem: Problem, rho: float = 0) -> np.ndarray:
    """D-PSGD, DFedAvg; with a radius rho DFedSAM."""
    X, history = np.tile(problem.start, (problem.num_clients, 1)), []
    for round in range(problem.rounds):
        X = X.copy()
        for i in problem.cohort(round):
            for minibatch in problem.minibatches(i, round):
                g = problem.gradient(X[i], minibatch)
                g = problem.gradient(X[i] + rho * g / np.linalg.norm(g), minibatch)
                X[i] = X[i] - problem.rates * g
        X = ring(X, problem.cohort(round))
        history.append(X)
    return np.stack(history)


def econtrol(problem: Problem, eta: float, ratio: float) -> np.ndarray:
    """Gao, Islamov, Stich 2024, with ``h_i = C(g_i)`` after the first step."""
    x, e, h, models = problem.start, np.zeros((problem.num_clients, len(problem.start))), 0.0, []
    for round in range(problem.rounds):
        g = np.stack([problem.gradient(x, *problem.minibatches(i, round)) for i in range(problem.num_clients)])
        sent = np.stack([largest(v, ratio) for v in eta * e + g - h])
        e = e + g - h - sent if round else e
        h = h + sent
        x = x - problem.rates * h.mean(axis=0)
        models.append(x)
    return np.stack(models)


def largest(v: np.ndarray, ratio: float) -> np.ndarray:
    """Top-K."""
    return np.where(np.abs(v) >= np.sort(np.abs(v))[-round(ratio * len(v))], v, 0)


def rows_of_a_server(problem: Problem, round: int) -> int:
    return 2 * len(problem.cohort(round)) * 8 * len(problem.start)


def rows_on_a_ring(problem: Problem, round: int) -> int:
    cohort = problem.cohort(round)
    return sum((i + hop) % problem.num_clients in cohort for i in cohort for hop in (-1, 1)) * 8 * len(problem.start)


# --------------------------------------------------------------------------------------------------- what is right

momentum = partial(torch.optim.SGD, lr=1.0, momentum=0.9)
RIGHT: dict[str, tuple[Callable[..., FederatedStrategy], Callable[[Problem], np.ndarray], Any]] = {
    "fedavg": (FedAvgStrategy, server, rows_of_a_server),
    "fedavgm-uniform": (
        partial(FedAvgStrategy, server_optimizer=momentum, weighting="uniform"),
        partial(server, by_samples=False, beta=0.9),
        None,
    ),
    "fedprox": (partial(FedAvgStrategy, mu=0.5), partial(server, mu=0.5), rows_of_a_server),
    "dpsgd": (partial(GossipStrategy, local_steps=1), gossip, rows_on_a_ring),
    "dfedsam": (partial(DFedSAMStrategy, rho=0.2), partial(gossip, rho=0.2), rows_on_a_ring),
}


@pytest.mark.parametrize("name", RIGHT)
def test_an_algorithm_that_equals_its_paper_passes(name: str) -> None:
    make, equations, bytes_per_round = RIGHT[name]
    # BatchNorm takes half of the time, and a local rule has nothing to do with it.
    leave_out = ["BatchNorm"] if name in ("fedprox", "dfedsam") else []
    report = check_algorithm(lambda **federation: make(**federation), equations, bytes_per_round, leave_out)
    assert len(report) == 7 - len(leave_out) and all(mode.difference < 1e-12 for mode in report.values())
    assert report["resumed"].difference == 0 and "two ranks" in str(report)


def test_a_mode_that_an_algorithm_refuses_is_named_and_can_be_left_out() -> None:
    make = partial(EControlStrategy, TopK(0.3), eta=0.1)
    equations = partial(econtrol, eta=0.1, ratio=0.3)
    with pytest.raises(
        AssertionError,
        match=r'(?s)mode "sampled cohort": .* requires full participation.*leave_out=\["sampled cohort"\]',
    ):
        check_algorithm(make, equations)
    assert "sampled cohort" not in check_algorithm(make, equations, leave_out=["sampled cohort"])
    with pytest.raises(ValueError, match="'one by one', 'two learning rates', 'sampled cohort', 'waves'"):
        check_algorithm(make, equations, leave_out=["sampling"])


@pytest.mark.integration
def test_beside_a_gpu_all_trainings_are_forks_and_an_old_one_is_explained(monkeypatch: pytest.MonkeyPatch) -> None:
    def fails_as_torch_does(self: Any, *arguments: Any) -> None:
        raise RuntimeError(f"{CANNOT_DIFFERENTIATE}. See https://...")

    monkeypatch.setattr(torch.accelerator, "is_available", lambda: True)
    assert len(check_algorithm(FedAvgStrategy, server, leave_out=set(ALL_BUT_RANKS) - {"resumed"})) == 3
    monkeypatch.setattr(ServerMomentum, "mix", fails_as_torch_does)
    with pytest.raises(AssertionError, match="Set CUDA_VISIBLE_DEVICES=''"):
        check_algorithm(ServerMomentum, server)


@pytest.mark.integration
def test_nothing_is_left_behind(in_tmp_path: Path) -> None:
    def surroundings() -> Any:
        generators = random.getstate(), np.random.get_state()[1].tolist(), torch.get_rng_state().tolist()
        settings = torch.get_default_dtype(), torch.get_num_threads(), torch.distributed.is_initialized()
        return dict(os.environ), generators, settings, psutil.Process().children(), list(in_tmp_path.iterdir())

    before = surroundings()
    check_algorithm(FedAvgStrategy, server, leave_out=ALL_BUT_RANKS)
    assert surroundings() == before
    with pytest.raises(AssertionError, match="raises RankFailed"):
        check_algorithm(FailsOnARank, of_momentum, leave_out=ALL_BUT_RANKS)
    assert surroundings() == before


# --------------------------------------------------------------------------------------------------- what is wrong


class ServerMomentum(FederatedStrategy):
    """FedAvgM with beta = 0.5 and equal weights, as a researcher might write it: right."""

    shared = ("x", "m", "statistics")

    def setup_algorithm(self, rows: Tensor, exchange: Any) -> None:
        self.x, self.statistics = (vector.clone() for vector in self.bank.consensus[:2])

    def start_round(self, rows: Tensor, buffers: Tensor, exchange: Any) -> None:
        exchange.download(self.x, rows, self.cohort)
        exchange.download(self.statistics, buffers, self.cohort)

    def weights(self) -> np.ndarray:
        return np.isin(np.arange(self.num_clients), self.cohort) / len(self.cohort)

    def mix(self, rows: Tensor, exchange: Any) -> None:
        self.m = 0.5 * self.m + self.x - exchange.upload_mean(rows, self.weights())
        self.x = self.x - self.m

    def mix_buffers(self, buffers: Tensor, exchange: Any) -> None:
        self.statistics = exchange.upload_mean(buffers, self.weights())

    def consensus(self, rows: Tensor, exchange: Any) -> Tensor:
        return self.x

    def consensus_buffers(self, buffers: Tensor, exchange: Any) -> Tensor:
        return self.statistics


class WeighsByAll(ServerMomentum):
    """Divides by N where it should divide by the size of the cohort."""

    def weights(self) -> np.ndarray:
        return np.isin(np.arange(self.num_clients), self.cohort) / self.num_clients


class Forgets(ServerMomentum):
    """Keeps its momentum where no checkpoint looks, in a plain object."""

    def setup_algorithm(self, rows: Tensor, exchange: Any) -> None:
        super().setup_algorithm(rows, exchange)
        self.kept = SimpleNamespace(m=torch.zeros_like(self.x))

    def mix(self, rows: Tensor, exchange: Any) -> None:
        self.m = self.kept.m
        super().mix(rows, exchange)
        self.kept.m = self.m


class MeanOfOwnRows(ServerMomentum):
    """Averages the clients of its rank, and calls that the federation."""

    def mix(self, rows: Tensor, exchange: Any) -> None:
        self.m = 0.5 * self.m + self.x - rows[np.isin(exchange.present, self.cohort)].mean(dim=0)
        self.x = self.x - self.m


class MomentumOnBuffers(ServerMomentum):
    """Goes with BatchNorm's statistics twice as far as the clients have."""

    def mix_buffers(self, buffers: Tensor, exchange: Any) -> None:
        self.statistics = 2 * exchange.upload_mean(buffers, self.weights()) - self.statistics


class MixesBuffersLikeRows(ServerMomentum):
    """Has no mix_buffers of its own, and rows and buffers are not equally long."""

    mix_buffers = FederatedStrategy.mix_buffers


class Relaxed(FederatedStrategy):
    """Gossip on a ring, and then a factor, or a step beyond the mean: right for rows, and wrong for statistics."""

    def __init__(self, factor: float, beyond: float, **federation: Any) -> None:
        super().__init__(**federation)
        self.factor, self.beyond = factor, beyond

    def mix(self, rows: Tensor, exchange: Any) -> None:
        before = rows.clone()
        exchange.mix_(rows, RING)
        rows.lerp_(before, -self.beyond).mul_(self.factor)


def relaxed(problem: Problem, factor: float, beyond: float) -> np.ndarray:
    X, history = np.tile(problem.start, (problem.num_clients, 1)), []
    for round in range(problem.rounds):
        X = np.stack([problem.local_sgd(X[i], i, round) for i in range(len(X))])
        X = factor * ((1 + beyond) * RING @ X - beyond * X)
        history.append(X)
    return np.stack(history)


class MovesTheAbsent(ServerStrategy):
    """Pulls each client back to where it has gone, also those that have gone nowhere in this round."""

    own = ("h",)

    def correct(self, g: Tensor, y: Tensor, local: Any) -> None:
        g += self.h[local.slots]

    def server_step(self, rows: Tensor) -> None:
        self.h += 0.1 * (rows - self.x)
        self.x = self.upload(rows)


def pulled_back(problem: Problem) -> np.ndarray:
    x, h, models = problem.start, np.zeros((problem.num_clients, len(problem.start))), []
    for round in range(problem.rounds):
        S = problem.cohort(round)
        y = np.stack([problem.local_sgd(x, i, round, lambda g, _, i=i: g + h[i]) for i in S])
        h[S] += 0.1 * (y - x)
        x = problem.weights(S) @ y
        models.append(x)
    return np.stack(models)


class FailsOnARank(ServerMomentum):
    def mix(self, rows: Tensor, exchange: Any) -> None:
        if self.global_rank == 1:
            raise ArithmeticError("only here")
        super().mix(rows, exchange)


class Normalize(LocalRule):
    """``g / ||g||``, with the norm over all that it sees: in a wave that is several clients."""

    works_on_waves = True

    def correct(self, g: Tensor, y: Tensor, local: Any) -> None:
        g.div_(g.norm())


def normalized(g: np.ndarray, y: np.ndarray) -> np.ndarray:
    return g / np.linalg.norm(g)


RING = (np.eye(6) + np.roll(np.eye(6), 1, axis=0) + np.roll(np.eye(6), -1, axis=0)) / 3
of_momentum = partial(server, by_samples=False, beta=0.5)
WRONG: dict[str, tuple[str, Callable[..., FederatedStrategy], Callable[[Problem], np.ndarray], str]] = {
    "weights": ("one by one", FedAvgStrategy, partial(server, by_samples=False), "round 0 .* the consensus model: by"),
    "momentum": (
        "one by one",
        ServerMomentum,
        partial(server, by_samples=False),
        "round 1 .* kept between rounds",
    ),
    "client": ("one by one", GossipStrategy, partial(gossip, rho=0.1), r"round 0 .* client \d: by .* in \w+\.\w+\[\d"),
    "cohort": ("sampled cohort", WeighsByAll, of_momentum, "round 0 .* weights must be those of the cohort"),
    "absent": ("sampled cohort", MovesTheAbsent, pulled_back, "idle clients .* Multiply by `self.here`"),
    "forgets": ("resumed", Forgets, of_momentum, "interrupted after round 1 .* round 2 .* Declare it in `shared`"),
    "ranks": ("two ranks", MeanOfOwnRows, of_momentum, "round 0 .* rows of its own clients only"),
    "fails": ("two ranks", FailsOnARank, of_momentum, "on rank 1:.* in mix.*ArithmeticError: only here"),
    "no mix_buffers": ("BatchNorm", MixesBuffersLikeRows, of_momentum, "raises RuntimeError: .* override it if mix"),
    "buffers": ("BatchNorm", MomentumOnBuffers, of_momentum, r"round 0 .* running_mean\[\d\] .* override it if mix"),
    "shrunk buffers": (
        "BatchNorm",
        partial(Relaxed, 0.99, 0.0),
        partial(relaxed, factor=0.99, beyond=0.0),
        "round 0 .* override it if mix does more",
    ),
    "buffers beyond the mean": (
        "BatchNorm",
        partial(Relaxed, 1.0, 2.0),
        partial(relaxed, factor=1.0, beyond=2.0),
        r"round 0 .* client \d: .* override it if mix does more",
    ),
    "waves": (
        "waves",
        partial(ServerMomentum, local_rule=Normalize()),
        partial(of_momentum, scale=normalized),
        "round 0 .* Compute norms, means and anchors per client",
    ),
}


@pytest.mark.integration
@pytest.mark.parametrize("name", WRONG)
def test_what_is_wrong_is_found_and_named(name: str) -> None:
    mode, make, equations, message = WRONG[name]
    with pytest.raises(AssertionError, match=rf'(?s)mode "{mode}": .*{message}'):
        check_algorithm(make, equations)


def test_wrong_bytes_are_found() -> None:
    with pytest.raises(AssertionError, match="round 0 sent 2976 bytes, but by the formula it is 1488"):
        check_algorithm(FedAvgStrategy, server, lambda problem, round: rows_of_a_server(problem, round) // 2)


def test_a_strategy_made_once_and_equations_of_another_shape_are_refused() -> None:
    only = FedAvgStrategy(num_clients=6)
    with pytest.raises(ValueError, match="a new strategy"):
        check_algorithm(lambda **federation: only, server)
    with pytest.raises(ValueError, match=r"\[5, 31\]"):
        check_algorithm(FedAvgStrategy, lambda problem: server(problem)[-1])
