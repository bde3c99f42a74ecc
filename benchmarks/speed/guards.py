"""What it costs to notice all that user code may change, on the W1 and W3 of throughput.py.

The engine compares the module with itself around each client's turn: values that are in no row, tensors that were put
in the place of others, weights that hooks have written between rounds. Of each two rounds of a fit one, drawn by lot,
goes without. The table has the CPU time of the other as a multiple of its time: the median over all pairs, and the
quarters below and above it.
"""

from __future__ import annotations

import argparse
import random
from collections.abc import Callable
from contextlib import ExitStack
from functools import wraps
from statistics import quantiles
from time import thread_time
from typing import Any
from unittest.mock import patch

from lightning.pytorch import Callback, LightningModule, Trainer

from benchmarks.quiet import quieten
from benchmarks.speed.workloads import WORKLOADS, Data, Workload, federated, make_data, pin_allocator
from lightning_fed.federation.callbacks.weights_kept_aside import WeightsKeptAside
from lightning_fed.federation.clients.bank import ClientBank
from lightning_fed.federation.clients.change_detector import ChangeDetector
from lightning_fed.federation.clients.own_values import OwnValues

GUARDS = {
    ChangeDetector: ("refresh",),
    OwnValues: ("_find",),
    ClientBank: ("absorb",),
    WeightsKeptAside: ("check",),
}


class Switch(Callback):
    """Leaves the comparisons out in some rounds, which are epochs here, and takes the CPU time of all."""

    def __init__(self) -> None:
        self.is_on = True
        self.seconds: list[dict[bool, float]] = []  # of each pair of rounds: with comparisons, and without
        self._lot = random.Random(0)

    def on_train_epoch_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        if trainer.current_epoch % 2:
            self.is_on = False in self.seconds[-1]
        else:
            self.is_on = self._lot.random() < 0.5
            self.seconds.append({})
        self._began = thread_time()

    def on_train_epoch_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        self.seconds[-1][self.is_on] = thread_time() - self._began

    def over(self, guard: Callable[..., Any]) -> Callable[..., Any]:
        """The same function, if it is on."""

        @wraps(guard)
        def run(*args: Any, **settings: Any) -> Any:
            return guard(*args, **settings) if self.is_on else None

        return run


def ratios(work: Workload, data: Data, pairs: int) -> list[float]:
    """Of each pair of rounds: the time with comparisons, over that without."""
    switch = Switch()
    with ExitStack() as stack:
        for owner, names in GUARDS.items():
            for name in names:
                stack.enter_context(patch.object(owner, name, switch.over(getattr(owner, name))))
        federated(work, data, 2 * pairs + 2, callbacks=[switch])
    return [seconds[True] / seconds[False] for seconds in switch.seconds[1:]]  # the first pair warms up


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--workloads", nargs="+", default=["W1", "W3"], choices=WORKLOADS)
    parser.add_argument("--pairs", type=int, default=100, help="of rounds")
    arguments = parser.parse_args()
    pin_allocator()
    quieten()
    print("| work | times a round without them | quarters |\n|---|---|---|")
    for work in map(WORKLOADS.__getitem__, arguments.workloads):
        low, middle, high = quantiles(ratios(work, make_data(work), arguments.pairs), n=4)
        print(f"| {work.title} | {middle:.3f} | {low:.3f} - {high:.3f} |", flush=True)


if __name__ == "__main__":
    main()
