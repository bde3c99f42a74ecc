"""The scores of a table's model equal scikit-learn's, and neither chance nor the choice of a round inflates them."""

import numpy as np
import pytest
import torch
from sklearn import metrics

from lightning_fed.callbacks.tables.best_round import BestRound
from lightning_fed.callbacks.tables.scores import compare
from lightning_fed.modules.tabular.metrics import ClassScores, RegressionScores
from lightning_fed.report.table_page import verdict


@pytest.mark.filterwarnings("ignore:y_pred contains classes")
@pytest.mark.parametrize(("shares", "ranked"), [((0.1, 0.9), [0]), ((0.2, 0.0, 0.3, 0.5), [0, 2, 3])])
def test_classes(shares, ranked):
    draw = np.random.default_rng(0)
    y = draw.choice(len(shares), 300, p=shares)
    logits = torch.tensor(np.eye(len(shares))[y] + draw.normal(size=(300, len(shares))))
    p, logged = logits.softmax(1).numpy(), ClassScores(len(shares))
    expected = {
        "auroc": np.mean([metrics.roc_auc_score(y == k, p[:, k]) for k in ranked]),
        "average_precision": np.mean([metrics.average_precision_score(y == k, p[:, k]) for k in ranked]),
        "balanced_acc": metrics.balanced_accuracy_score(y, p.argmax(1)),
    }
    logged.update(logits[y == 0], torch.tensor(y[y == 0]))
    assert logged.compute() == {}
    logged.update(logits[y != 0], torch.tensor(y[y != 0]))
    assert {name: float(value) for name, value in logged.compute().items()} == pytest.approx(expected, abs=0.005)
    reported = compare({"model": p}, y, np.arange(300), [*expected])["scores"]["model"]
    assert {name: each[0] for name, each in reported.items()} == pytest.approx(expected)


@pytest.mark.parametrize("unit", [1, 1e-5])
def test_regression_and_its_interval_with_repeated_visits(unit):
    y, errors = unit * np.random.default_rng(0).normal(size=(2, 400)) * [[2], [1]]
    p, logged = (y + errors)[:, None], RegressionScores()
    logged.update(torch.tensor(p), torch.tensor(y))
    once, often = (
        compare({"m": p[rows]}, y[rows], rows, ["r2", "mae"])["scores"]["m"]
        for rows in map(np.arange(400).repeat, (1, 9))
    )
    assert [once["r2"][0], float(logged.compute()["r2"])] == pytest.approx([metrics.r2_score(y, p)] * 2)
    assert once["mae"][2] - once["mae"][0] == pytest.approx(1.96 * abs(errors).std() / 20, rel=0.4)
    assert often["mae"] == pytest.approx(once["mae"], rel=1e-5)


def test_no_row_chooses_the_round_that_predicts_it():
    rounds, persons = np.random.default_rng(0).normal(size=(500, 40, 1)).repeat(2, axis=1), np.arange(80) // 2
    best = BestRound.start(persons, rounds[0])
    for round, losses in enumerate(rounds):
        best.update(round, losses, losses[:, 0])
    assert best.round == rounds.sum(1).argmin() and (best.folds[::2] == best.folds[1::2]).all()
    for inside in (best.folds == 0, best.folds == 1):
        assert (best.independent[inside] == rounds[rounds[:, ~inside].sum(1).argmin(), inside]).all()


@pytest.mark.parametrize(("ill", "signal", "said"), [(30, 0, "no better"), (30, 1, "clearly"), (2, 1, "too few")])
def test_the_verdict(ill, signal, said):
    y = (np.arange(300) < ill).astype(int)
    p = (signal * y + np.random.default_rng(0).random(300)) / 2
    predictions = {"federated": np.c_[1 - p, p], "constant": np.full((300, 2), 0.5)}
    assert said in verdict(compare(predictions, y, np.arange(300), ["auroc"]) | {"classes": ["well", "ill"]})


def test_the_halves_share_a_rare_class():
    classes = np.arange(200) % 10 == 0
    assert BestRound.start(np.arange(200), np.zeros((200, 2)), classes).folds[classes].sum() == 10


def test_a_model_that_ranks_well_but_finds_nobody_is_not_praised():
    y = (np.arange(300) < 30).astype(int)
    predictions = {"federated": np.c_[1 - y / 4, y / 4], "constant": np.full((300, 2), 0.5)}
    scores = compare(predictions, y, np.arange(300), ["auroc", "balanced_acc"])
    assert "predicts are no better" in verdict(scores | {"classes": ["well", "ill"], "confusion": [[270, 0], [30, 0]]})
