"""The experiments of the headline methods: their statistics, their stored runs, and a few steps of each."""

import json
import math

import pytest
import torch
from scipy.stats import ttest_rel

from benchmarks.papers import (
    dfedsam,
    econtrol,
    grokfast,
    images,
    modest,
    neural_collapse,
    publish,
    reproduce,
    runs,
    sam,
    sam_noise,
)

pytestmark = pytest.mark.filterwarnings("ignore:LightningCLI's args parameter")


def test_the_interval_is_that_of_a_paired_t_test():
    values, controls = [71.0, 74.5, 73.0, 70.5], [68.0, 70.0, 71.5, 69.5]
    low, high = ttest_rel(values, controls).confidence_interval()
    assert runs.paired_difference(values, controls) == f"+2.50 ({low:+.2f} to {high:+.2f})"


def test_the_cost_is_that_of_the_first_validation_at_the_target():
    curves = {"val/acc": [0.5, 0.9, 0.7, 0.95], "step": [10, 20, 30, 40]}
    assert [runs.cost_to_reach(curves, target, "step") for target in (0.9, 0.92, 1)] == [20, 40, math.inf]


def test_only_unfinished_runs_are_trained(tmp_path):
    trained = []

    def train(seed, lr):
        trained.append((seed, lr))
        return {"value": [seed + lr]}

    results = [runs.Runs(tmp_path)(train, seed=1, lr=lr)["value"] for lr in (0.5, 0.25, 0.5)]
    assert results == [[1.5], [1.25], [1.5]] and trained == [(1, 0.5), (1, 0.25)]


def test_tuning_follows_a_ridge_and_names_a_winner_at_an_edge(capsys):
    def score(seed, lr, rho):
        assert seed == runs.TUNING_SEED
        return lr - (rho - lr) ** 2 / 4 - (lr - 4) ** 2

    assert runs.tune(score, rho=(1, 2, 3, 4), lr=(1, 2, 3, 4, 6)) == {"rho": 4, "lr": 4}
    warning = capsys.readouterr().err
    assert "rho=4" in warning and "lr=" not in warning


def test_the_manuals_tables_are_those_of_the_committed_results(capsys):
    shown = set()
    for page in (publish.DOCS / "benchmarks").glob("*.md"):
        text = page.read_text()
        assert publish.with_tables(text) == text, "run python -m benchmarks.papers.publish"
        shown |= set(publish.TABLE.findall(text))
    assert shown and shown == {path.stem for path in reproduce.RESULTS.iterdir()}
    assert "edge" not in capsys.readouterr().err


def test_other_seeds_print_the_same_table_and_leave_the_committed_results(tmp_path, monkeypatch, capsys):
    committed = (reproduce.RESULTS / "sam_noise.json").read_text()
    published = runs.Runs(None, json.loads(committed)["runs"])
    trained = set()

    def train(seed, **settings):
        trained.add(seed)
        return published(None, seed=seed - 10, **settings)

    monkeypatch.setattr(sam_noise, "train", train)
    reproduce.main(["sam_noise", "--seeds", "10", "11", "12", "13", "14", "--folder", str(tmp_path)])
    assert publish.table("sam_noise", publish.panel()) in capsys.readouterr().out
    assert json.loads((tmp_path / "sam_noise.json").read_text())["seeds"] == sorted(trained) == [10, 11, 12, 13, 14]
    assert (reproduce.RESULTS / "sam_noise.json").read_text() == committed


@pytest.mark.parametrize("seeds", ["7", "7 7", "7 100", "7 -1"])
def test_seeds_without_an_independent_spread_are_refused(seeds, tmp_path, capsys):
    with pytest.raises(SystemExit):
        reproduce.main(["sam_noise", "--folder", str(tmp_path), "--seeds", *seeds.split()])
    assert "two or more different seeds" in capsys.readouterr().err


@pytest.mark.integration
def test_heterogeneity_hurts_classic_feedback_and_not_econtrol(monkeypatch):
    monkeypatch.setattr(econtrol, "STEPS", 500)
    controlled, classic = (econtrol.train(0, 100, feedback, lr=2e-3)["error"][0] for feedback in ("econtrol", "ef"))
    assert controlled < classic / 100


@pytest.mark.integration
@pytest.mark.parametrize(
    ("experiment", "settings", "curve", "expected"),
    [
        (grokfast, grokfast.ADAMW[0], "step", 10),
        (dfedsam, {"noise": 0.2, "rho": 0.1, "gossip_steps": 4}, "bytes", 4 * 8 * 3 * 17_418 * 4),
        (modest, {"method": "FedAvg", "lr": 0.1}, "bytes", 5 * 2 * 13 * 55_050 * 4),
        (sam, {"lr": 0.1, "rho": 0.1, "images": 5000, "epochs": 20}, "step", 1080 // 64),
        (sam_noise, {"lr": 0.1, "rho": 0.1}, "step", 1080 // 64),
        (sam_noise, {"lr": 0.03, "rho": 0.45, "dataset": "MNIST"}, "step", 2000 // 64),
        (neural_collapse, {"weight_decay": 5e-3}, "step", 9),
    ],
)
def test_the_first_epoch_follows_the_protocol(experiment, settings, curve, expected, monkeypatch, in_tmp_path):
    samples = torch.randint(256, (1200, 1, 28, 28), dtype=torch.uint8), torch.arange(1200) % 10
    monkeypatch.setattr("lightning_fed.data.vision.read_published", lambda *_, **__: samples)
    monkeypatch.setattr("lightning_fed.data.vision.prepare", lambda *_: None)
    monkeypatch.setattr(images, "fashion_mnist", images.fashion_mnist.__wrapped__)
    monkeypatch.setattr(runs, "QUIET", runs.QUIET | {"max_epochs": 1, "check_val_every_n_epoch": 1})
    monkeypatch.setattr(neural_collapse, "INTERVAL", 1)
    curves = experiment.train(0, **settings)
    assert curves[curve] == [expected] and math.isfinite(curves["val/loss"][0])
