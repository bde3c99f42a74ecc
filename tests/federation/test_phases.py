"""Phases of a round: clients that train several models, and phases that have clients of their own."""

from __future__ import annotations

from functools import partial
from typing import Any

import numpy as np
import pytest
from torch import Tensor

from lightning_fed import (
    FedAvgStrategy,
    GeometricMedian,
    ServerStrategy,
    VirtualClock,
)
from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.testing import Problem, check_algorithm
from lightning_fed.testing.problem import SIZES
from lightning_fed.testing.training import train


class Ditto(ServerStrategy):
    """Two models a client, one after the other: y for the server, v of its own, near x (Li et al. 2021)."""

    phases, own = ("for the server", "own"), ("v", "y")

    def start_phase(self, phase: str, rows: Tensor, exchange: Exchange) -> None:
        if phase == "own":
            self.y.copy_(rows)
            rows.copy_(self.v)

    def correct(self, g: Tensor, y: Tensor, local: Any) -> None:
        if local.phase == "own":
            g += 0.5 * (y - self.x)

    def server_step(self, rows: Tensor) -> None:
        self.v += self.here * (rows - self.v)
        self.x = self.upload(self.y, phase="for the server")


def ditto(problem: Problem) -> np.ndarray:
    x, v, models = problem.start, np.zeros((problem.num_clients, len(problem.start))), []
    for round in range(problem.rounds):
        S = problem.cohort(round, 0)
        y = [problem.local_sgd(x, i, round) for i in S]
        for i in problem.cohort(round, 1):
            v[i] = problem.local_sgd(v[i], i, round, lambda g, v, x=x: g + 0.5 * (v - x), phase=1)
        x = problem.weights(S) @ y
        models.append(x)
    return np.stack(models)


@pytest.mark.integration
def test_a_client_may_train_several_models_in_a_round() -> None:
    check_algorithm(lambda **federation: Ditto(**federation), ditto)


class DittoForAll(Ditto):
    """Clients that the server has not chosen train their own model all the same."""

    def cohort_of_phase(self, phase: str, cohort: np.ndarray, round: int) -> np.ndarray:
        return np.arange(self.num_clients) if phase == "own" else cohort


@pytest.mark.parametrize("make", [Ditto, partial(DittoForAll, cohort_size=3)])
def test_the_second_model_is_trained_as_by_hand(make: Any) -> None:
    """The server's model does not depend on it, so `check_algorithm` does not see it."""
    strategy = make(num_clients=len(SIZES), seed=0)
    run = train(strategy, (0.3, 0.3))
    problem = Problem([seen.turns for seen in run.rounds.values()])
    x, v = [problem.start, *ditto(problem)], np.zeros((problem.num_clients, len(problem.start)))
    for round in range(problem.rounds):
        for i in range(problem.num_clients):
            v[i] = problem.local_sgd(v[i], i, round, lambda g, v, x=x[round]: g + 0.5 * (v - x), phase=1)
    np.testing.assert_allclose(strategy.v, v, rtol=0, atol=1e-12)


class Anchors(ServerStrategy):
    """Some clients tell their gradient at x, the others step along its mean and their own (after Wu et al. 2023)."""

    phases, shared, own = ("anchors", "miners"), ("v",), ("v_i",)

    def cohort_of_phase(self, phase: str, cohort: np.ndarray, round: int) -> np.ndarray:
        anchors = cohort[round % 2 :: 2]
        return anchors if phase == "anchors" else np.setdiff1d(cohort, anchors)

    def start_phase(self, phase: str, rows: Tensor, exchange: Exchange) -> None:
        if phase == "anchors":
            self.v_i.zero_()
        else:
            self.v = self.upload(self.v_i, phase="anchors")

    def correct(self, g: Tensor, y: Tensor, local: Any) -> None:
        if local.phase == "anchors":
            self.v_i[local.slots] += g
            g.zero_()
        else:
            g += self.v

    def server_step(self, rows: Tensor) -> None:
        self.x = self.upload(rows, phase="miners")


def anchors(problem: Problem) -> np.ndarray:
    x, models = problem.start, []
    for round in range(problem.rounds):
        A, M = problem.cohort(round, 0), problem.cohort(round, 1)
        v_i = [sum(problem.gradient(x, minibatch) for minibatch in problem.minibatches(i, round)) for i in A]
        v = problem.weights(A) @ np.array(v_i)
        x = problem.weights(M) @ [problem.local_sgd(x, i, round, lambda g, _, v=v: g + v, phase=1) for i in M]
        models.append(x)
    return np.stack(models)


@pytest.mark.integration
def test_each_phase_may_have_clients_of_its_own() -> None:
    """With single steps it shows whose turn it was: they go on where a client's last phase has ended."""

    def everybody_sends_once(problem: Problem, round: int) -> int:
        return 2 * len(problem.cohort(round)) * 8 * len(problem.start)

    check_algorithm(partial(Anchors, local_steps=1), anchors, everybody_sends_once)


def test_steps_are_counted_by_phases() -> None:
    strategy = Anchors(num_clients=len(SIZES), seed=0, clock=VirtualClock(seconds_per_step=1.0))
    train(strategy, (0.3, 0.3))
    steps_of_a_pass = np.ceil(SIZES / 4)
    assert strategy.clock.training_seconds == 5 * steps_of_a_pass.sum()
    assert strategy.federation.turns.tolist() == [5] * len(SIZES)


def test_phases_without_clients_and_rules_that_count_on_cohorts_are_refused() -> None:
    strategy = Anchors(num_clients=len(SIZES), cohort_size=1)
    with pytest.raises(ValueError, match=r"Anchors.cohort_of_phase has chosen the cohort \[\] for the phase 'miners'"):
        train(strategy, (0.3, 0.3))
    with pytest.raises(ValueError, match=r"cohorts of a fixed size.*Anchors.cohort_of_phase: leave out robust"):
        Anchors(num_clients=4, robust=GeometricMedian())


def test_a_round_has_phases() -> None:
    class NoPhases(FedAvgStrategy):
        phases = ()

    with pytest.raises(ValueError, match=r"NoPhases.phases=\(\) must name one phase"):
        NoPhases(num_clients=4)
