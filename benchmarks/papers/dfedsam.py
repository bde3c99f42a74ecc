"""DFedSAM: the test accuracy of an MLP after 500 passes over 14x14 Fashion-MNIST, with clean and noisy labels.

Eight clients on the exponential graph have 128 images each, with Dirichlet(0.3) label skew. They train for 100 rounds
of five epochs with SGD at 0.1, times 0.998 per round. rho is 0.1, and MGS has four gossip steps. The controls are
DFedAvg at that learning rate, and at the best of three on a separate seed. Accuracy is the mean of rounds 90 and 100.
"""

from __future__ import annotations

from functools import partial
from typing import Any

import numpy as np
import torch
from lightning.pytorch import seed_everything
from torch.utils.data import TensorDataset

from benchmarks.papers.images import subset
from benchmarks.papers.runs import TUNING_SEED, Curves, Runs, draw, fit, paired_difference, print_row, spread
from lightning_fed import DFedSAMStrategy, GossipStrategy
from lightning_fed.data import ClientDataModule
from lightning_fed.modules import ImageClassifier
from lightning_fed.partition import Dirichlet

SEEDS = (0, 1, 2, 3, 4)
NOISES = (0.0, 0.2)
LEARNING_RATES = (0.03, 0.1, 0.3)
CLIENTS, IMAGES, ROUNDS, RHO = 8, 128, 100, 0.1


def train(seed: int, noise: float, network: str = "mlp", lr: float = 0.1, **sam: Any) -> Curves:
    seed_everything(seed, verbose=False)
    side = 14 if network == "mlp" else 28
    training, test = subset(CLIENTS * IMAGES, seed, side)
    images, labels = training.tensors
    wrong = (labels + torch.randint_like(labels, 1, 10)) % 10
    noisy = TensorDataset(images, torch.where(torch.rand(len(labels)) < noise, wrong, labels))
    split = {"num_clients": CLIENTS, "partitioner": Dirichlet(0.3, balanced=True), "labels": labels.numpy()}
    data = ClientDataModule(noisy, test, batch_size=32, seed=seed, **split)
    module = ImageClassifier(network, image_size=side, lr=lr, weight_decay=5e-4, lr_decay_per_epoch=0.998)
    kind = DFedSAMStrategy if sam else GossipStrategy
    strategy = kind(topology="exponential", num_clients=CLIENTS, local_epochs=5, clients_per_step=CLIENTS, **sam)
    return fit(module, data, strategy=strategy, max_epochs=ROUNDS, check_val_every_n_epoch=10)


def accuracy(curves: Curves) -> float:
    return 100 * float(np.mean(curves["val/acc"][-2:]))


def report(run: Runs, axes: Any) -> None:
    print_row("Wrong labels", "Method", "Accuracy", "Best round", "Gain over DFedAvg", "Gain over tuned DFedAvg")
    for noise in NOISES:
        trained = partial(run, train, noise=noise)
        _, tuned = max((accuracy(trained(seed=TUNING_SEED, lr=lr)), lr) for lr in LEARNING_RATES)
        methods = {
            "DFedAvg": {"lr": 0.1},
            f"DFedAvg, tuned rate {tuned}": {"lr": tuned},
            "DFedSAM": {"rho": RHO},
            "DFedSAM-MGS": {"rho": RHO, "gossip_steps": 4},
        }
        results = {name: [trained(seed=seed, **settings) for seed in SEEDS] for name, settings in methods.items()}
        controls = [[*map(accuracy, runs)] for runs in results.values()][:2]
        for name, runs in results.items():
            final, best = [*map(accuracy, runs)], [100 * max(curves["val/acc"]) for curves in runs]
            gains = (paired_difference(final, control) for control in controls)
            print_row(f"{noise:.0%}", name, spread(final), spread(best), *gains)
            if noise:
                mean = {key: np.mean([curves[key] for curves in runs], axis=0) for key in ("round", "val/acc")}
                draw(axes, [mean], "round", "val/acc", name)
    axes.set(title="DFedSAM, 20 % wrong labels", xlabel="round", ylabel="test accuracy")
