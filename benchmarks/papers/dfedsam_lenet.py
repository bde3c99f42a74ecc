"""DFedSAM with LeNet on 28x28 Fashion-MNIST: the protocol of the MLP, untuned: learning rate and rho are 0.1."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from benchmarks.papers.dfedsam import accuracy, train
from benchmarks.papers.runs import Runs, draw, paired_difference, print_row

SEEDS = (0, 1)
NOISES, RHO = (0.0, 0.2), 0.1


def report(run: Runs, axes: Any, seeds: Sequence[int]) -> None:
    print_row("Wrong labels", "DFedSAM", "DFedAvg", "Gain")
    for noise in NOISES:
        results = []
        for name, settings in {"DFedSAM": {"rho": RHO}, "DFedAvg": {}}.items():
            runs = [run(train, seed=seed, noise=noise, network="lenet", **settings) for seed in seeds]
            results.append([*map(accuracy, runs)])
            draw(axes, runs, "round", "val/acc", f"{name}, {noise:.0%} wrong labels")
        cells = (", ".join(f"{value:.1f}" for value in values) for values in results)
        print_row(f"{noise:.0%}", *cells, paired_difference(*results))
    axes.set(title="DFedSAM with LeNet", xlabel="round", ylabel="test accuracy")
