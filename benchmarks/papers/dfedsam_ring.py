"""DFedSAM-MGS: the protocol of `dfedsam` on a ring of 32 clients with 32 images each, tested after round 100.

Settings are tuned for the accuracy of the average model with one gossip step per round, and MGS keeps DFedSAM's. Its
control, DFedAvg with four steps, is tuned for the clients' own models.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

from benchmarks.papers.dfedsam import NOISE, ROUNDS, train
from benchmarks.papers.runs import (
    TUNING_SEED,
    Runs,
    describe,
    paired_difference,
    print_header,
    print_row,
    spread,
    tune,
)

SEEDS = (0, 1, 2, 3, 4)
DFEDAVG = {"lr": (0.01, 0.03, 0.1, 0.2, 0.3, 0.6)}
DFEDSAM = {"rho": (0.05, 0.1, 0.25, 0.4), "lr": (0.03, 0.1, 0.3, 0.6)}
AVERAGE, OWN = "val/acc", "val/acc/clients_mean"


def report(run: Runs, axes: Any, seeds: Sequence[int]) -> None:
    def accuracy(metric: str, seed: int, **settings: Any) -> float:
        settings |= {} if (seed, metric) == (TUNING_SEED, AVERAGE) else {"evaluate": "both"}
        curves = run(train, seed=seed, noise=NOISE, clients=32, topology="ring", every=ROUNDS, **settings)
        return 100 * curves[metric][-1]

    plain, sam = (tune(partial(accuracy, AVERAGE), **grid) for grid in (DFEDAVG, DFEDSAM))
    methods = {
        "DFedAvg": plain,
        "DFedAvg, four steps": tune(partial(accuracy, OWN, gossip_steps=4), **DFEDAVG) | {"gossip_steps": 4},
        "DFedSAM": sam,
        "DFedSAM-MGS": sam | {"gossip_steps": 4},
    }
    average, own = (
        {name: [accuracy(metric, seed, **settings) for seed in seeds] for name, settings in methods.items()}
        for metric in (AVERAGE, OWN)
    )
    print_header("Method", "Settings", "Average model", "Clients' own models")
    for name, settings in methods.items():
        print_row(name, describe(settings), spread(average[name]), spread(own[name]))
    for control in ("DFedSAM", "DFedAvg, four steps"):
        gains = (paired_difference(each["DFedSAM-MGS"], each[control]) for each in (average, own))
        print_row(f"MGS's gain over {control}", "", *gains)
    axes.plot([name.replace(", ", ",\n").replace("-", "-\n") for name in own], [*own.values()], "o-", color="C0")
    axes.set(title="A ring of 32 clients", ylabel="test accuracy of own models (%)", xmargin=0.15)
