"""Cohorts that are chosen by clients' losses: the equations name them, from the model before the round."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from documentation import ROOT, example, execute
from federations import FastClassifier, clients, loaders, silent_trainer
from single_fit import check_fit

from lightning_fed import ClientCurriculum, FedAvgStrategy, GossipStrategy, PowerOfChoice
from lightning_fed.federation.plan.randomness import Stream, derive_seed
from lightning_fed.strategies.cohorts import client_curriculum
from lightning_fed.testing import Problem
from lightning_fed.testing.check import SEED
from lightning_fed.testing.problem import CLASSES, FEATURES, HIDDEN, heterogeneous_data


def losses(x: np.ndarray) -> np.ndarray:
    """The mean cross-entropy of a model on all samples of each client."""
    inputs, labels, shards = heterogeneous_data()
    U, b, V, c = np.split(x, np.cumsum([HIDDEN * FEATURES, HIDDEN, CLASSES * HIDDEN]))
    logits = np.tanh(inputs @ U.reshape(HIDDEN, FEATURES).T + b) @ V.reshape(CLASSES, HIDDEN).T + c
    each = np.log(np.exp(logits).sum(axis=1)) - logits[np.arange(len(labels)), labels]
    return np.array([each[shard].mean() for shard in shards])


def draw_of(round: int) -> np.random.Generator:
    return np.random.default_rng(derive_seed(Stream.COHORT, SEED, round))


def averages(problem: Problem, x: np.ndarray, round: int) -> np.ndarray:
    return np.mean([problem.local_sgd(x, k, round) for k in problem.cohort(round)], axis=0)


def power_of_choice(problem: Problem) -> np.ndarray:
    """Cho, Wang, Joshi 2022: of four candidates the two with the highest losses."""
    x, models = problem.start, []
    for round in range(problem.rounds):
        p = problem.sizes / problem.sizes.sum()
        candidates = np.sort(draw_of(round).choice(problem.num_clients, 4, replace=False, p=p))
        worst = sorted(candidates, key=lambda k, x=x: losses(x)[k])[-2:]
        assert problem.cohort(round).tolist() == sorted(worst)
        x = averages(problem, x, round)
        models.append(x)
    return np.stack(models)


def curriculum(problem: Problem, start: float = 0.5, full_at: int = 6, sign: int = 1) -> np.ndarray:
    """Vahidian et al. 2023, two of six clients a round, from a share to all of them in `full_at` participations."""
    x, models, waiting, t = problem.start, [], [], 0
    for round in range(problem.rounds):
        if not waiting:
            g = min(6, max(1, int(6 * start + 6 * (1 - start) * t / full_at)))
            waiting = draw_of(round).permutation(np.argsort(sign * losses(x))[:g]).tolist()
        S, waiting = waiting[:2], waiting[2:]
        assert problem.cohort(round).tolist() == sorted(S)
        t += len(S)
        x = averages(problem, x, round)
        models.append(x)
    return np.stack(models)


def bytes_of_choice(problem: Problem, round: int) -> int:
    """Two train, two more get the model, and four send a loss."""
    return (2 * 2 + 2) * 8 * len(problem.start) + 4 * 8


def bytes_of_curriculum(problem: Problem, round: int) -> int:
    """Rounds 0, 2 and 4 begin with everybody's losses, of 3, 4 and 6 clients that then take part."""
    size = len(problem.cohort(round))
    return 2 * size * 8 * len(problem.start) + (round in (0, 2, 4)) * ((6 - size) * 8 * len(problem.start) + 6 * 8)


@pytest.mark.parametrize(
    ("rule", "equations", "bytes_per_round"),
    [
        pytest.param(lambda: PowerOfChoice(2, candidates=4), power_of_choice, bytes_of_choice, id="power-of-choice"),
        pytest.param(
            lambda: ClientCurriculum(2, rounds=3, start=0.5), curriculum, bytes_of_curriculum, id="curriculum"
        ),
    ],
)
def test_the_cohort_is_the_papers(rule: Any, equations: Any, bytes_per_round: Any, check_algorithm) -> None:
    def make(**federation: Any) -> FedAvgStrategy:
        return FedAvgStrategy(participation=rule(), weighting="uniform", **federation)

    print(check_algorithm(make, equations, bytes_per_round, leave_out=["sampled cohort"]))


def test_an_anti_curriculum_starts_with_at_least_one_client() -> None:
    def sent(problem: Problem, round: int) -> int:
        """Rounds 0, 1 and 3 begin with a ranking, after which 1, 3 and 6 clients take part."""
        size, model = len(problem.cohort(round)), problem.start.nbytes
        return 2 * size * model + (round in (0, 1, 3)) * ((6 - size) * model + 6 * 8)

    rule = ClientCurriculum(2, rounds=1, start=0.1, first="hard")
    check_fit(FedAvgStrategy, lambda p: curriculum(p, 0.1, 2, -1), sent, participation=rule, weighting="uniform")


def test_a_curriculum_grows_by_the_known_numbers(monkeypatch: pytest.MonkeyPatch) -> None:
    """A hundred clients, ten a round, all from participation 800 on; t at which they are ordered, and how many."""
    monkeypatch.setattr(client_curriculum, "losses_of", lambda clients, course, chosen: -clients.astype(float))
    rule, course, found = ClientCurriculum(10, rounds=80), SimpleNamespace(num_clients=100, seed=0), []
    turns = np.zeros(100, dtype=np.int64)
    for course.round in range(25):
        course.turns, begins = turns, not rule.waiting
        before = turns.sum()
        cohort = rule.choose(course)
        if begins:
            found.append((before, len(cohort) + len(rule.waiting)))
            assert {*cohort, *rule.waiting} == {*range(100 - found[-1][1], 100)}
        turns[cohort] += 1
    assert found[:7] == [(0, 20), (20, 22), (42, 24), (66, 26), (92, 29), (121, 32), (153, 35)]


def test_the_documented_strategy_trains() -> None:
    page = ROOT / "docs/strategies/client-sampling.md"
    strategy = execute(page, example(page, "cohorts"))["strategy"]
    silent_trainer(strategy, max_epochs=1).fit(FastClassifier(norm=False), *loaders(clients(100, step=0)))
    assert len(strategy.federation.turns.nonzero()[0]) == 10


def test_what_has_no_losses_to_tell_is_refused() -> None:
    strategy = GossipStrategy(num_clients=4, participation=PowerOfChoice(2, 3))
    with pytest.raises(ValueError, match="PowerOfChoice needs the losses of a global model, which GossipStrategy"):
        silent_trainer(strategy, max_epochs=1).fit(FastClassifier(norm=False), *loaders(clients(4)))
    module = FastClassifier(norm=False)
    module.automatic_optimization = False
    strategy = FedAvgStrategy(num_clients=4, participation=ClientCurriculum(2, rounds=3))
    with pytest.raises(
        ValueError, match=r"ClientCurriculum calls training_step to measure losses, .* manual optimization"
    ):
        silent_trainer(strategy, max_epochs=1).fit(module, *loaders(clients(4)))


def test_numbers_of_clients_that_cannot_be_are_refused() -> None:
    with pytest.raises(ValueError, match="candidates=2 are fewer than size=3"):
        PowerOfChoice(3, candidates=2)
    for rule in (PowerOfChoice(2, candidates=5), ClientCurriculum(5, rounds=3)):
        with pytest.raises(ValueError, match=r"=5 (are|is) more than num_clients=4: lower"):
            silent_trainer(FedAvgStrategy(num_clients=4, participation=rule), max_epochs=1).fit(
                FastClassifier(norm=False), *loaders(clients(4))
            )
