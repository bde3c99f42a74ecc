"""Personalized strategies against their equations, with the clients' personal models."""

from dataclasses import replace
from functools import partial

import numpy as np
import pytest

from lightning_fed import testing
from lightning_fed.strategies.personalized.ditto import DittoStrategy
from lightning_fed.strategies.personalized.fedper import FedPerStrategy
from lightning_fed.strategies.personalized.fedrep import FedRepStrategy
from lightning_fed.strategies.personalized.finetuning import FineTunedFedAvgStrategy, LocalTrainingStrategy


def whole_models(problem, round):
    return 2 * len(problem.cohort(round, 0)) * (problem.start.nbytes + problem.statistics_bytes)


def bodies(problem, round):
    return 2 * len(problem.cohort(round, 0)) * (8 * int((~problem.head).sum()) + problem.statistics_bytes)


def ditto(problem, lam=0.5, has_new_client=False):
    x, y, v = problem.initial, *([problem.initial] * problem.num_clients for _ in range(2))
    seen = {"global": [], "personal": [], "evaluated": []}
    for round in range(problem.rounds):
        S = problem.cohort(round, 0)
        for i in S:
            y[i] = problem.train(y[i].receive(x), i, round)
            v[i] = problem.train(v[i], i, round, 1, correct=lambda g, w, x=x: g + lam * (w - x.weights))
        x = problem.average([y[i] for i in S], problem.weights(S))
        for i in problem.cohort(round, 2) if has_new_client else ():
            v[i] = problem.train(x, i, round, 2, correct=lambda g, w, x=x: g + lam * (w - x.weights))
        for name, value in zip(seen, (x, [*v], [*v])):
            seen[name].append(value)
    return seen


def fine_tuned(problem):
    x, y, v = problem.initial, *([problem.initial] * problem.num_clients for _ in range(2))
    seen = {"global": [], "personal": [], "evaluated": []}
    for round in range(problem.rounds):
        S, is_tuned = problem.cohort(round, 0), round in (1, 3, 4)
        for i in S:
            y[i] = problem.train(y[i].receive(x), i, round)
        x = problem.average([y[i] for i in S], problem.weights(S))
        if is_tuned:
            v = [problem.train(x, i, round, 1) for i in range(problem.num_clients)]
        for name, value in zip(seen, (x, v, v if is_tuned else [x] * len(v))):
            seen[name].append(value)
    return seen


def local(problem):
    y, seen = [problem.initial] * problem.num_clients, []
    for round in range(problem.rounds):
        y = [problem.train(model, i, round) for i, model in enumerate(y)]
        seen.append(y)
    return {"evaluated": seen}


def personal_heads(problem, alternates, has_new_client=False):
    x, y, seen = problem.initial, [problem.initial] * problem.num_clients, []
    for round in range(problem.rounds):
        S = problem.cohort(round, 0)
        for i in S:
            y[i] = y[i].receive(x, ~problem.head)
            for phase, trains in enumerate([problem.head, ~problem.head] if alternates else [True]):
                y[i] = problem.train(y[i], i, round, phase, trains=trains)
        x = problem.average([y[i] for i in S], problem.weights(S))
        if has_new_client and len(problem.cohort(round, 2)):
            y[-1] = problem.train(problem.initial.receive(x, ~problem.head), len(y) - 1, round, 2, trains=problem.head)
        seen.append([model.receive(x, ~problem.head) for model in y])
    return {"evaluated": seen}


NEW = {"new_clients": 1, "personalize_every": 2, "finetune_epochs": 2}
CASES = {
    "ditto": (partial(DittoStrategy, lam=0.3, **NEW), partial(ditto, lam=0.3, has_new_client=True), whole_models),
    "fine-tuned": (partial(FineTunedFedAvgStrategy, personalize_every=2, local_epochs=2), fine_tuned, whole_models),
    "local": (LocalTrainingStrategy, local, lambda problem, round: 0),
    "fedper": (FedPerStrategy, partial(personal_heads, alternates=False), bodies),
    "fedrep": (
        partial(FedRepStrategy, head="second", head_epochs=2, **NEW),
        partial(personal_heads, alternates=True, has_new_client=True),
        bodies,
    ),
}


@pytest.mark.parametrize("name", CASES)
def test_equations(name, check_algorithm):
    check_algorithm(*CASES[name])


def test_a_wrong_personal_model_is_found():
    class Ascent(DittoStrategy):
        def correct(self, g, y, local):
            g.neg_()

    with pytest.raises(AssertionError, match=r"round 0 is the first that differs, most of all 'personal' of client"):
        testing.check_algorithm(partial(Ascent, lam=0.5), ditto)


def test_statistics_of_personal_models_are_checked():
    def with_global_statistics(problem):
        seen = ditto(problem)
        rounds = zip(seen["global"], seen["personal"])
        return seen | {"personal": [[replace(v, statistics=x.statistics) for v in all_v] for x, all_v in rounds]}

    others = ["two learning rates", "sampled cohort", "waves", "resumed", "two ranks"]
    with pytest.raises(AssertionError, match=r"(?s)BatchNorm.*'personal' of client .* BatchNorm's running_"):
        testing.check_algorithm(partial(DittoStrategy, lam=0.5), with_global_statistics, leave_out=others)


def test_equations_must_cover_personal_models():
    with pytest.raises(ValueError, match=r"do not check the clients' models \['personal', 'evaluated'\]"):
        testing.check_algorithm(DittoStrategy, lambda problem: np.stack([x.weights for x in ditto(problem)["global"]]))
