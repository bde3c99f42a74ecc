"""DFedSAM on clean labels: the protocol of `dfedsam`, but only DFedAvg is tuned. DFedSAM has rate 0.1 and rho 0.1."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

from benchmarks.papers.dfedsam import accuracy, train
from benchmarks.papers.runs import Runs, describe, draw, paired_difference, print_header, print_row, spread, tune

SEEDS = (0, 1, 2, 3, 4)
DFEDAVG = {"lr": (0.03, 0.1, 0.3)}


def report(run: Runs, axes: Any, seeds: Sequence[int]) -> None:
    trained = partial(run, train, noise=0.0)
    methods: dict[str, dict[str, Any]] = {
        "DFedAvg": {"lr": 0.1},
        "DFedAvg, tuned": tune(lambda **settings: accuracy(trained(**settings)), **DFEDAVG),
        "DFedSAM": {"lr": 0.1, "rho": 0.1},
        "DFedSAM-MGS": {"lr": 0.1, "rho": 0.1, "gossip_steps": 4},
    }
    results = {name: [trained(seed=seed, **settings) for seed in seeds] for name, settings in methods.items()}
    controls = [[*map(accuracy, results[name])] for name in ("DFedAvg", "DFedAvg, tuned")]
    print_header("Method", "Settings", "Accuracy", "Gain over DFedAvg", "Gain over tuned DFedAvg")
    for name, runs in results.items():
        final = [*map(accuracy, runs)]
        print_row(name, describe(methods[name]), spread(final), *(paired_difference(final, each) for each in controls))
        draw(axes, runs, "round", "val/acc", name)
    axes.set(title="DFedSAM, clean labels", xlabel="round", ylabel="test accuracy")
