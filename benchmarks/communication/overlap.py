"""Wall time of a round on a slow link: DiLoCo, which waits for its messages, against CO2, which trains meanwhile.

Two ranks with a client each, in network namespaces with throttled links, and the network of ``throttled_links.py``. A
round is so many local steps and one mean of 10 million numbers. Its time is that from the end of one round to that of
the next, the first two left out: there is nothing under way yet. A local step is one that does not end a round. What a
round takes beyond its local steps is time in which ranks wait for the network.
"""

from __future__ import annotations

import argparse
import signal
import sys
import time
from functools import partial
from itertools import pairwise
from statistics import median
from typing import Any

import torch
from lightning.pytorch import Callback, LightningModule, Trainer

from benchmarks.communication.throttled_links import (
    Answer,
    Network,
    Ranks,
    check_system,
    link_name,
    run_rank,
    stop,
    train,
)
from lightning_fed import CO2Strategy, DiLoCoStrategy, OverlappedStrategy, ServerStrategy

RANKS, WARM_UP_ROUNDS = 2, 2
HEAD = ("link", "local steps", "side", "s a round", "range", "local steps, s", "waiting, s")


def strategy_of(side: str, **settings: Any) -> ServerStrategy:
    """The strategy of one side, new for each fit."""
    if side == "DiLoCo":
        return DiLoCoStrategy(**settings)
    if side == "DiLoCo a round late":
        return OverlappedStrategy(server_optimizer=partial(torch.optim.SGD, lr=0.4, momentum=0.9), **settings)
    return CO2Strategy(**settings)


class Steps(Callback):
    """When each local step has ended."""

    def __init__(self) -> None:
        self.ends: list[float] = []

    def on_train_batch_end(self, trainer: Trainer, pl_module: LightningModule, *_: Any) -> None:
        self.ends.append(time.perf_counter())


def fit(side: str, local_steps: int, rounds: int) -> Answer:
    """One fit; seconds of rounds, and of local steps that do not end one."""
    rounds += WARM_UP_ROUNDS
    steps = Steps()
    train(strategy_of(side, local_steps=local_steps, rounds_per_epoch=rounds), steps, RANKS, batches=local_steps)
    assert len(steps.ends) == local_steps * rounds, f"{side}: {len(steps.ends)} steps"
    first = WARM_UP_ROUNDS * local_steps - 1  # ends the last round that is left out
    within = [b - a for number, (a, b) in enumerate(pairwise(steps.ends[first:]), 1) if number % local_steps]
    return {"rounds": [b - a for a, b in pairwise(steps.ends[first::local_steps])], "step": median(within)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--link", type=int, default=100, help="Mbit/s; 0 is full speed")
    parser.add_argument("--local-steps", type=int, nargs="+", default=[10, 30, 90])
    parser.add_argument("--rounds", type=int, default=5, help="timed rounds a fit")
    parser.add_argument("--sides", nargs="+", default=["DiLoCo", "DiLoCo a round late", "CO2"])
    args = parser.parse_args()
    check_system()
    signal.signal(signal.SIGTERM, stop)
    print("| " + " | ".join(HEAD) + " |\n" + "|---" * len(HEAD) + "|", flush=True)
    with Network(RANKS) as network, Ranks(network, __spec__.name) as ranks:
        network.throttle(args.link)
        for local_steps in args.local_steps:
            for side in args.sides:
                answers = ranks.ask(side=side, local_steps=local_steps, rounds=args.rounds)
                times = [seconds for answer in answers for seconds in answer["rounds"]]
                training = local_steps * median(answer["step"] for answer in answers)
                numbers = f"{median(times):.1f} | {min(times):.1f} - {max(times):.1f} | {training:.1f}"
                waiting = max(median(times) - training, 0)
                print(f"| {link_name(args.link)} | {local_steps} | {side} | {numbers} | {waiting:.1f} |", flush=True)


if __name__ == "__main__":
    if sys.argv[1:] == ["rank"]:
        run_rank(fit)
    else:
        main()
