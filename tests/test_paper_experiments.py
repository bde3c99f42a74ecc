"""The experiments of the headline methods: their statistics, their stored runs, and a few steps of each."""

import math

import pytest
import torch
from scipy.stats import ttest_rel

from benchmarks.papers import dfedsam, econtrol, grokfast, images, modest, neural_collapse, runs, sam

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
