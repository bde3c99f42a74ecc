"""Test accuracy of 16 clients, 3 of them hostile: attacks from quiet to loud on rules, and on plain averaging.

The setting is that of MoNNA (Farhadkhani et al., ICML 2023) in small: everybody talks to everybody after each step of
SGD with momentum (m <- 0.9 m + 0.1 g, x <- x - 0.75 m; the paper's 0.99 needs longer runs), minibatches of 25,
Dirichlet(1) label skew, a fifth of the clients hostile. Here it is a small multilayer perceptron on 1,197 digits, or on
4,000 images of MNIST in a quarter of their pixels. Rules expect f = 3. Attackers know all honest models. All messages
arrive.

The model that is measured is the mean of the 13 honest clients' models: those of the hostile three, also of the label
flippers, get a weight of zero. A seed decides the split, the first model and the minibatches, alike for all rules.
"""

from __future__ import annotations

import argparse
import sys
import time
from contextlib import redirect_stdout
from typing import Any

import numpy as np
import torch
from lightning.pytorch import Trainer, seed_everything
from torch import nn
from torch.utils.data import DataLoader, Dataset, TensorDataset

from benchmarks.quiet import QUIET, quieten
from lightning_fed import (
    ALittleIsEnough,
    Bucketing,
    CoordinateMedian,
    FallOfEmpires,
    GaussianNoise,
    GeometricMedian,
    GossipStrategy,
    Krum,
    NearestNeighborAverage,
    NearestNeighborMixing,
    NotANumber,
    SignFlip,
    Silent,
    TrimmedMean,
)
from lightning_fed.attacks import Attack
from lightning_fed.data import ClientDataModule, DigitsDataModule, LabelFlip, Splits
from lightning_fed.data.mnist5k import mnist5k
from lightning_fed.modules import ImageClassifier
from lightning_fed.modules.networks import MLP
from lightning_fed.partition import Dirichlet
from lightning_fed.robust import RobustMix

CLIENTS, BYZANTINE, BATCH, ALPHA = 16, 3, 25, 1.0
BETA, ETA = 0.9, 0.75
HOSTILE = list(range(BYZANTINE))

RULES: dict[str, RobustMix | None] = {
    "plain average": None,
    "median": CoordinateMedian(),
    "trimmed mean": TrimmedMean(BYZANTINE),
    "geometric median": GeometricMedian(),
    "Krum": Krum(BYZANTINE),
    "Multi-Krum": Krum(BYZANTINE, selected=CLIENTS - BYZANTINE),
    "nearest neighbours": NearestNeighborAverage(BYZANTINE),
    "mixing, median": NearestNeighborMixing(CoordinateMedian(), BYZANTINE),
    "mixing, trimmed mean": NearestNeighborMixing(TrimmedMean(BYZANTINE), BYZANTINE),
    "mixing, geometric median": NearestNeighborMixing(GeometricMedian(), BYZANTINE),
    "bucketing, median": Bucketing(CoordinateMedian()),
    "bucketing, trimmed mean": Bucketing(TrimmedMean(BYZANTINE)),
    "bucketing, geometric median": Bucketing(GeometricMedian()),
}
ATTACKS: dict[str, Attack | None] = {
    "none": None,
    **{f"empires {epsilon}": FallOfEmpires(HOSTILE, epsilon) for epsilon in (0.1, 0.5, 1.1, 3.0, 10.0)},
    **{f"a little {z}": ALittleIsEnough(HOSTILE, z) for z in (0.5, 1.5, 5.0)},
    "sign flip": SignFlip(HOSTILE, scale=5.0),
    "noise": GaussianNoise(HOSTILE, std=1.0),
    "label flip": None,
    "silent": Silent(HOSTILE),
    "NaN": NotANumber(HOSTILE),
}


class SmallMNIST(ClientDataModule):
    """5,000 images ``[1, 14, 14]`` of MNIST, 500 a class: 4,000 for training, 1,000 for test."""

    def splits(self) -> Splits:
        images, labels = mnist5k()
        small = nn.functional.avg_pool2d(images, 2)
        held_out = TensorDataset(small[4000:], labels[4000:])
        return Splits(TensorDataset(small[:4000], labels[:4000]), held_out, held_out)


DATA: dict[str, tuple[type[ClientDataModule], int]] = {"digits": (DigitsDataModule, 8), "mnist": (SmallMNIST, 14)}


def accuracy(data_set: str, attack: str, rule: str, steps: int, seed: int) -> float:
    """Test accuracy of the honest clients' mean model; NaN if the run ended because models were not finite."""
    seed_everything(seed, verbose=False)
    make_data, image_size = DATA[data_set]
    data = make_data(num_clients=CLIENTS, partitioner=Dirichlet(ALPHA, min_samples=BATCH), batch_size=BATCH, seed=seed)
    samples: Dataset[Any] = data.train_dataset
    if attack == "label flip":
        samples = LabelFlip(samples, HOSTILE, data.num_classes)
    strategy = GossipStrategy(
        "complete",
        robust=RULES[rule],
        attack=ATTACKS[attack],
        num_clients=CLIENTS,
        local_steps=1,
        rounds_per_epoch=steps,
        optimizer_state="keep",
        clients_per_step=CLIENTS,
        on_nonfinite="drop",
        seed=seed,
    )
    # torch's momentum has no factor 1 - beta before the gradient: the rate has it.
    network = MLP(image_size=image_size, hidden_size=32)
    module = ImageClassifier(network, lr=ETA * (1 - BETA), momentum=BETA)
    trainer = Trainer(
        strategy=strategy,
        accelerator="cpu",
        devices=1,
        max_epochs=1,
        **QUIET,
    )
    try:
        with redirect_stdout(sys.stderr):
            trainer.fit(module, DataLoader(samples, BATCH, shuffle=True, drop_last=True))
    except RuntimeError as error:
        if "not finite" not in str(error):
            raise
        return float("nan")
    weights = np.zeros(CLIENTS)
    weights[BYZANTINE:] = 1 / (CLIENTS - BYZANTINE)
    with torch.no_grad():
        honest = strategy.exchange.mean(strategy.bank.rows.matrix, weights)
        nn.utils.vector_to_parameters(honest, module.parameters())
        hits = [module.eval()(images).argmax(dim=1) == labels for images, labels in data.test_dataloader()]
        return float(torch.cat(hits).float().mean())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=120, help="local steps of each client, one round each")
    parser.add_argument("--seeds", type=int, default=5, help="runs of each cell, at least 2")
    parser.add_argument("--data", nargs="+", choices=DATA, default=list(DATA))
    parser.add_argument("--rules", nargs="+", choices=RULES, default=list(RULES), metavar="RULE")
    parser.add_argument("--attacks", nargs="+", choices=ATTACKS, default=list(ATTACKS), metavar="ATTACK")
    args = parser.parse_args()
    quieten()
    began = time.process_time()
    for data_set in args.data:
        print(f"\n| {data_set} |", " | ".join(args.rules), "|")
        print("|---" * (1 + len(args.rules)) + "|")
        for attack in args.attacks:
            cells = [
                [accuracy(data_set, attack, rule, args.steps, seed) for seed in range(args.seeds)]
                for rule in args.rules
            ]
            print(f"| {attack} |", " | ".join(map(shown, cells)), "|", flush=True)
    print(f"\n{time.process_time() - began:.0f} CPU s")


def shown(accuracies: list[float]) -> str:
    """Mean and standard deviation over the seeds."""
    if diverged := int(np.isnan(accuracies).sum()):
        return f"{diverged} of {len(accuracies)} diverged"
    return f"{np.mean(accuracies):.3f} ± {np.std(accuracies, ddof=1):.3f}"


if __name__ == "__main__":
    main()
