"""DFedSAM: the test accuracy of an MLP after 500 passes over 14x14 Fashion-MNIST with 20 % wrong labels.

Eight clients on the exponential graph have 128 images each, with Dirichlet(0.3) label skew. They train for 100 rounds
of five epochs with SGD, whose rate is multiplied by 0.998 per round. DFedAvg's rate, and DFedSAM's rate and rho, are
tuned on a separate seed and held-out images. Accuracy is the mean of rounds 90 and 100.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

import numpy as np
from lightning.pytorch import seed_everything

from benchmarks.papers.images import SUBSETS, mislabeled
from benchmarks.papers.runs import (
    Curves,
    Grids,
    Runs,
    describe,
    draw,
    fit,
    paired_difference,
    print_header,
    print_row,
    spread,
    tune,
)
from lightning_fed import DFedSAMStrategy, GossipStrategy
from lightning_fed.data import ClientDataModule
from lightning_fed.modules import ImageClassifier
from lightning_fed.partition import Dirichlet

SEEDS = (0, 1, 2, 3, 4)
GRIDS = {
    "DFedAvg": {"lr": (0.005, 0.01, 0.02, 0.03, 0.1)},
    "DFedSAM": {"rho": (0.1, 0.25, 0.4, 0.6), "lr": (0.05, 0.1, 0.2)},
}
IMAGES, ROUNDS, NOISE = 1024, 100, 0.2


def train(
    seed: int,
    noise: float,
    network: str = "mlp",
    lr: float = 0.1,
    clients: int = 8,
    every: int = 10,
    dataset: str = "Fashion-MNIST",
    **options: Any,
) -> Curves:
    """``options`` are the strategy's, which is DFedSAM if they include ``rho``."""
    seed_everything(seed, verbose=False)
    side = 14 if network == "mlp" else 28
    training, test = SUBSETS[dataset](IMAGES, seed, side)
    noisy, labels = mislabeled(training, noise), training.tensors[1]
    split = {"num_clients": clients, "partitioner": Dirichlet(0.3, balanced=True), "labels": labels.numpy()}
    data = ClientDataModule(noisy, test, batch_size=32, seed=seed, **split)
    module = ImageClassifier(network, image_size=side, lr=lr, weight_decay=5e-4, lr_decay_per_epoch=0.998)
    kind = DFedSAMStrategy if "rho" in options else GossipStrategy
    options = {"topology": "exponential"} | options
    strategy = kind(num_clients=clients, local_epochs=5, clients_per_step=clients, **options)
    return fit(module, data, strategy=strategy, max_epochs=ROUNDS, check_val_every_n_epoch=every)


def accuracy(curves: Curves) -> float:
    return 100 * float(np.mean(curves["val/acc"][-2:]))


def best_accuracy(curves: Curves) -> float:
    return 100 * max(curves["val/acc"])


def report(run: Runs, axes: Any, seeds: Sequence[int], grids: Mapping[str, Grids] = GRIDS, **protocol: Any) -> None:
    protocol = {"noise": NOISE} | protocol
    trained = partial(run, train, **protocol)
    tuned = {name: tune(lambda **settings: accuracy(trained(**settings)), **grid) for name, grid in grids.items()}
    results = {name: [trained(seed=seed, **settings) for seed in seeds] for name, settings in tuned.items()}
    print_header("Method", "Tuned settings", "Accuracy", "At the best round")
    for name, runs in results.items():
        print_row(name, describe(tuned[name]), spread([*map(accuracy, runs)]), spread([*map(best_accuracy, runs)]))
        draw(axes, runs, "round", "val/acc", f"{name}, tuned")
    pairs = ([[*map(figure, results[name])] for name in ("DFedSAM", "DFedAvg")] for figure in (accuracy, best_accuracy))
    print_row("DFedSAM's gain", "", *(paired_difference(*pair) for pair in pairs))
    axes.set(title=f"DFedSAM, {100 * protocol['noise']:.0f} % wrong labels", xlabel="round", ylabel="test accuracy")
