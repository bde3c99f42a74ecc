"""MoDeST: accuracy against FedAvg, and bytes to 80 % against gossip, with 1,000 nodes on Fashion-MNIST.

On a separate seed and held-out training images, FedAvg's learning rate is tuned for its accuracy, and that of one-peer
gossip for its bytes. MoDeST takes FedAvg's. Gossip is tested on the average of all models, which favors it, and stops
at the target. Accuracy is the mean over the last 50 of 300 rounds.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from benchmarks.papers.images import SOURCE
from benchmarks.papers.runs import (
    TUNING_SEED,
    Curves,
    Runs,
    cost_to_reach,
    draw,
    fit_config,
    paired_difference,
    print_header,
    print_row,
    spread,
)

SEEDS = (0, 1, 2)
LEARNING_RATES = (0.05, 0.1, 0.2)
TARGET = 0.8
OVERRIDES: dict[str, dict[str, Any]] = {
    "MoDeST": {},
    "FedAvg": {"trainer.strategy": {"class_path": "FedAvgStrategy", "init_args": {"cohort_size": 13}}},
    "gossip": {
        "trainer.strategy": {"class_path": "GossipStrategy", "init_args": {"topology": "one-peer-exponential"}},
        "trainer.strategy.rounds_per_epoch": 1,
    },
}


def train(seed: int, method: str, lr: float) -> Curves:
    data = SOURCE | ({"validate_on": "held-out"} if seed == TUNING_SEED else {})
    overrides = {"model.lr": lr, **OVERRIDES[method], **{f"data.{name}": value for name, value in data.items()}}
    return fit_config("modest", seed, overrides, TARGET if method == "gossip" else np.inf)


def accuracy(curves: Curves) -> float:
    return 100 * float(np.mean(curves["val/acc"][-10:]))


def megabytes(curves: Curves) -> float:
    return cost_to_reach(curves, TARGET, "bytes") / 1e6


def report(run: Runs, axes: Any, seeds: Sequence[int]) -> None:
    sampled = max(LEARNING_RATES, key=lambda lr: accuracy(run(train, seed=TUNING_SEED, method="FedAvg", lr=lr)))
    gossip = min(LEARNING_RATES, key=lambda lr: megabytes(run(train, seed=TUNING_SEED, method="gossip", lr=lr)))
    results = {}
    print_header("Method", "Learning rate", "Accuracy", "Rounds to 80 %", "MB to 80 %")
    for method, lr in {"MoDeST": sampled, "FedAvg": sampled, "gossip": gossip}.items():
        runs = results[method] = [run(train, seed=seed, method=method, lr=lr) for seed in seeds]
        final = "" if method == "gossip" else spread([*map(accuracy, runs)], ".2f")
        rounds = [cost_to_reach(curves, TARGET, "round") for curves in runs]
        print_row(method, lr, final, spread(rounds, ".0f"), spread([*map(megabytes, runs)], ".0f"))
        draw(axes, runs, "bytes", "val/acc", method)
    difference = paired_difference(*([*map(accuracy, results[name])] for name in ("MoDeST", "FedAvg")))
    print_row("MoDeST minus FedAvg", "", difference, "", "")
    axes.set(title="MoDeST", xlabel="bytes sent", ylabel="test accuracy", xscale="log", ylim=(0.6, None))
