"""Grokfast: steps until a transformer generalizes on multiplication modulo 97.

The filter has the authors' settings. The controls are their baseline, and AdamW with the learning rate and weight decay
that reach the target first on a separate seed.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from benchmarks.papers.runs import TUNING_SEED, Curves, Runs, cost_to_reach, draw, fit_config, print_header, print_row

SEEDS = (0, 1, 2)
TARGET = 0.95
ADAMW = [{"lr": lr, "weight_decay": decay, "decoupled": True} for lr in (1e-3, 3e-3) for decay in (1.0, 3.0)]


def train(seed: int, filtered: bool = False, **model: Any) -> Curves:
    overrides = {f"model.{name}": value for name, value in model.items()}
    return fit_config("grokfast", seed, overrides | ({} if filtered else {"trainer.callbacks": None}), TARGET)


def report(run: Runs, axes: Any, seeds: Sequence[int]) -> None:
    def steps(curves: Curves) -> float:
        return cost_to_reach(curves, TARGET, "step")

    tuned = min(ADAMW, key=lambda settings: steps(run(train, seed=TUNING_SEED, **settings)))
    adamw = f"AdamW, tuned: rate {tuned['lr']:g}, decay {tuned['weight_decay']:g}"
    methods = {"Grokfast": {"filtered": True}, "Adam": {"weight_decay": 0.0}, adamw: tuned}
    print_header("Method", "Steps to 95 %", "Last accuracy")
    for name, settings in methods.items():
        runs = [run(train, seed=seed, **settings) for seed in seeds]
        reached = ", ".join(f"{steps(curves):.0f}".replace("inf", "none") for curves in runs)
        print_row(name, reached, ", ".join(f"{curves['val/acc'][-1]:.1%}" for curves in runs))
        draw(axes, runs, "step", "val/acc", name.partition(":")[0])
    axes.set(title="Grokfast", xlabel="step", ylabel="validation accuracy")
