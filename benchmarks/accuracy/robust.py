"""Test accuracy of 20 clients, 4 of them Byzantine: weak to strong attacks against aggregators and plain averaging.

A small multilayer perceptron trains on digits with Dirichlet(0.3) label skew. Each round has five steps of SGD with
momentum 0.9 on 16 images, and clients keep their momentum. Aggregators expect f = 4, and attackers know all honest
models. Gossip runs on a complete graph, where the mean of the honest clients' models is evaluated; there, aggregators
without a center compute what they do at a server. A seed fixes the partition, the initial model and the minibatches.
"""

from __future__ import annotations

import argparse
import sys
import time
from contextlib import redirect_stdout
from functools import cache
from typing import Any

import numpy as np
import torch
from lightning.pytorch import Trainer, seed_everything
from torch import Tensor
from torch.utils.data import DataLoader

from benchmarks.quiet import QUIET, quieten
from lightning_fed import (
    ALittleIsEnough,
    CenteredClipping,
    CoordinateMedian,
    FallOfEmpires,
    FedAvgStrategy,
    GeometricMedian,
    GossipStrategy,
    Krum,
    NearestNeighborAverage,
    NearestNeighborMixing,
    SignFlip,
    TrimmedMean,
)
from lightning_fed.aggregation.robust import RobustMix
from lightning_fed.attacks import Attack
from lightning_fed.data import DigitsDataModule
from lightning_fed.modules import ImageClassifier
from lightning_fed.modules.networks import MLP
from lightning_fed.partition import Dirichlet

CLIENTS, BYZANTINE, BATCH, ALPHA = 20, 4, 16, 0.3
LR, MOMENTUM = 0.075, 0.9
ATTACKERS = list(range(BYZANTINE))

SERVER: dict[str, RobustMix | None] = {
    "plain average": None,
    "centered clipping": CenteredClipping(),
    "median": CoordinateMedian(),
    "trimmed mean": TrimmedMean(BYZANTINE),
    "geometric median": GeometricMedian(),
    "Multi-Krum": Krum(BYZANTINE, selected=CLIENTS - BYZANTINE),
    "mixing, trimmed mean": NearestNeighborMixing(TrimmedMean(BYZANTINE), BYZANTINE),
}
GOSSIP: dict[str, RobustMix] = {
    "gossip: centered clipping": CenteredClipping(),
    "gossip: centered clipping, scale 0.5": CenteredClipping(scale=0.5),
    "gossip: nearest neighbors": NearestNeighborAverage(BYZANTINE),
}
ATTACKS: dict[str, Attack | None] = {
    "none": None,
    **{f"a little {z}": ALittleIsEnough(ATTACKERS, z) for z in (1, 5)},
    **{f"empires {epsilon}": FallOfEmpires(ATTACKERS, epsilon) for epsilon in (1.1, 3, 10)},
    "sign flip 5": SignFlip(ATTACKERS, scale=5.0),
}


class Unlogged(ImageClassifier):
    """Logging would take longer than the step."""

    def log_training(self, logits: Tensor, labels: Tensor, loss: Tensor) -> None:
        pass


@cache
def digits(seed: int) -> DigitsDataModule:
    return DigitsDataModule(CLIENTS, Dirichlet(ALPHA, min_samples=BATCH), BATCH, seed=seed)


def accuracy(attack: str, rule: str, rounds: int, steps: int, seed: int) -> float:
    """Test accuracy after the last round; NaN if the models did not stay finite."""
    data = digits(seed)
    seed_everything(seed, verbose=False)
    options: dict[str, Any] = {
        "attack": ATTACKS[attack],
        "num_clients": CLIENTS,
        "clients_per_step": CLIENTS,
        "local_steps": steps,
        "rounds_per_epoch": rounds,
        "optimizer_state": "keep",
    }
    strategy = (
        GossipStrategy("complete", robust=GOSSIP[rule], **options)
        if rule in GOSSIP
        else FedAvgStrategy(robust=SERVER[rule], weighting="uniform", **options)
    )
    module = Unlogged(MLP(hidden_size=32), lr=LR, momentum=MOMENTUM)
    trainer = Trainer(strategy=strategy, accelerator="cpu", devices=1, max_epochs=1, **QUIET)
    try:
        with redirect_stdout(sys.stderr):
            trainer.fit(module, DataLoader(data.train_dataset, BATCH, shuffle=True, drop_last=True))
    except RuntimeError as error:
        if "not finite" not in str(error):
            raise
        return float("nan")
    with torch.no_grad():
        hits = [module.eval()(images).argmax(dim=1) == labels for images, labels in data.test_dataloader()]
    return float(torch.cat(hits).float().mean())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=30)
    parser.add_argument("--local-steps", type=int, default=5)
    parser.add_argument("--seeds", type=int, default=3, help="runs of each cell, at least 2")
    parser.add_argument("--rules", nargs="+", choices=SERVER | GOSSIP, default=[*SERVER, *GOSSIP], metavar="RULE")
    parser.add_argument("--attacks", nargs="+", choices=ATTACKS, default=list(ATTACKS), metavar="ATTACK")
    args = parser.parse_args()
    quieten()
    began = time.process_time()
    print("| Aggregator |", " | ".join(args.attacks), "|")
    print("|---" * (1 + len(args.attacks)) + "|")
    for rule in args.rules:
        cells = [
            [accuracy(attack, rule, args.rounds, args.local_steps, seed) for seed in range(args.seeds)]
            for attack in args.attacks
        ]
        print(f"| {rule} |", " | ".join(map(shown, cells)), "|", flush=True)
    print(f"\n{time.process_time() - began:.0f} CPU s")


def shown(accuracies: list[float]) -> str:
    """Mean and standard deviation over the seeds, in percent."""
    if diverged := int(np.isnan(accuracies).sum()):
        return f"{diverged} of {len(accuracies)} diverged"
    return f"{100 * np.mean(accuracies):.1f} ± {100 * np.std(accuracies, ddof=1):.1f}"


if __name__ == "__main__":
    main()
