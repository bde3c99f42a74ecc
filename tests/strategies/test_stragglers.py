"""Stragglers' partial work, aggregated or dropped."""

import lightning.pytorch as pl
import numpy as np
import pytest
import torch
from documentation import ROOT, example, execute
from federations import FastClassifier, clients, loaders, silent_trainer

from lightning_fed import FedAvgStrategy, Stragglers
from lightning_fed.federation.plan.randomness import Stream, derive_seed
from lightning_fed.testing.check import SEED
from lightning_fed.testing.problem import BATCH

WHOLE, MU = 3, 0.4


def fedprox(problem, unit, drop, size):
    """Half of the sampled clients do 1 or 2 of 3 epochs or steps. The minibatches are cut here, not by the problem."""
    x, models, position = problem.start, [], np.zeros(problem.num_clients, dtype=int)
    for round in range(problem.rounds):
        S = np.random.default_rng(derive_seed(Stream.COHORT, SEED, round)).choice(6, size, replace=False)
        draws = {k: np.random.default_rng(derive_seed(Stream.STRAGGLERS, SEED, round, k)).random(2) for k in S}
        finishers = sorted(S, key=lambda k, draws=draws: draws[k][0])[: size // 2]
        S, y = np.array(finishers) if drop else S, []
        for k in S:
            done = WHOLE if k in finishers else 1 + (draws[k][1] >= 0.5)
            inputs, labels = problem.samples(k)
            starts, w = range(0, len(labels), BATCH), x
            for _ in range(done * len(starts) if unit == "local_epochs" else done):
                cut = slice(start := starts[position[k] % len(starts)], start + BATCH)
                w = w - problem.rates * (problem.gradient(w, (inputs[cut], labels[cut])) + MU * (w - x))
                position[k] += 1
            y.append(w)
        x = problem.weights(S) @ y
        models.append(x)
    return np.stack(models)


@pytest.mark.parametrize(
    ("unit", "drop", "size"), [("local_epochs", False, 4), ("local_steps", False, 6), ("local_steps", True, 4)]
)
def test_fedprox_with_stragglers_follows_the_equations(unit, drop, size, check_algorithm):
    def make(**federation):
        rule = Stragglers(0.5, size=None if size == 6 else size, drop=drop)
        return FedAvgStrategy(mu=MU, participation=rule, **{unit: WHOLE}, **federation)

    senders = size // 2 if drop else size
    check_algorithm(
        make,
        lambda problem: fedprox(problem, unit, drop, size),
        lambda problem, round: 2 * senders * problem.start.nbytes,
        leave_out=["sampled cohort"],  # the rule samples by itself
    )


def test_the_partial_work_is_uniform_and_both_modes_have_the_same_stragglers():
    kept, dropped, done = Stragglers(0.9, size=10), Stragglers(0.9, size=10, drop=True), []
    for round in range(100):
        cohort = kept.cohort(round, 30, seed=1)
        done.append(np.array(kept.completed(round, cohort, 1, whole=5)))
        assert cohort[done[-1] == 5].tolist() == dropped.cohort(round, 30, seed=1).tolist()
    np.testing.assert_allclose(np.bincount(np.concatenate(done)), [0, 225, 225, 225, 225, 100], atol=40)


def fit(strategy, **settings):
    pl.seed_everything(0, verbose=False)
    trainer = silent_trainer(strategy, **{"max_epochs": 2, "limit_val_batches": 0, **settings})
    trainer.fit(FastClassifier(), loaders(clients(4, smallest=32, step=4))[0])
    return trainer


@pytest.mark.parametrize(
    ("work", "settings"),
    [
        ({"local_epochs": 2}, {"limit_train_batches": 1.0, "accumulate_grad_batches": 3}),
        ({"local_steps": 3, "rounds_per_epoch": "pass"}, {}),
        ({"local_steps": 3, "rounds_per_epoch": 4}, {"limit_train_batches": 6}),
    ],
)
def test_a_cohort_without_a_straggler_trains_as_usual(work, settings):
    plain = fit(FedAvgStrategy(num_clients=4, **work), **settings)
    split = fit(FedAvgStrategy(num_clients=4, participation=Stragglers(0.01), **work), **settings)
    assert split.strategy.round == plain.strategy.round and torch.equal(split.strategy.x, plain.strategy.x)


def test_the_number_of_steps_is_known_in_advance():
    estimates = []
    ask = pl.callbacks.LambdaCallback(on_train_start=lambda t, _: estimates.append(t.estimated_stepping_batches))
    trainer = fit(FedAvgStrategy(num_clients=4, participation=Stragglers(1.0), local_steps=9), callbacks=[ask])
    assert estimates == [trainer.global_step] and trainer.global_step < 18


def test_rounds_that_cannot_have_stragglers_are_rejected():
    with pytest.raises(ValueError, match="only one local epoch or step"):
        fit(FedAvgStrategy(num_clients=4, participation=Stragglers(0.5)))
    with pytest.raises(ValueError, match="leaves none of the 4 clients"):
        fit(FedAvgStrategy(num_clients=4, participation=Stragglers(0.9, drop=True)))


def test_the_documented_baseline_keeps_one_client_of_ten():
    page = ROOT / "docs/strategies/fedavg-family.md"
    names = execute(page, example(page, "stragglers"))
    assert [len(names[name].participation.cohort(0, 30, 0)) for name in ("fedprox", "baseline")] == [10, 1]
