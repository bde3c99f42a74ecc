"""SAM with wrong labels: the test accuracy of a small CNN on 2,000 Fashion-MNIST images of 14x14 pixels.

40 % of the training labels are wrong. SAM trains for 20 epochs and SGD for 40, so both evaluate equally many gradients,
with minibatches of 64, a cosine schedule and weight decay 5e-4. Early stopping takes the epoch that is best on 1,000
held-out images with correct labels. Tuning uses a separate seed, and held-out images for the test.
"""

from __future__ import annotations

from collections.abc import Sequence
from copy import deepcopy
from functools import partial
from typing import Any

import torch
from lightning.pytorch import Callback, LightningModule, Trainer, seed_everything
from torch import Tensor
from torch.optim.lr_scheduler import CosineAnnealingLR
from torch.utils.data import DataLoader, TensorDataset

from benchmarks.papers.images import SUBSETS, ConvClassifier, mislabeled
from benchmarks.papers.runs import (
    TUNING_SEED,
    Curves,
    Grids,
    Runs,
    describe,
    fit,
    paired_difference,
    print_header,
    print_row,
    spread,
    tune,
)
from lightning_fed.callbacks import SharpnessAware

SEEDS = (0, 1, 2, 3, 4)
SGD = {"lr": (0.0003, 0.001, 0.003, 0.01, 0.03, 0.1, 0.3)}
SAM = {"rho": (0.05, 0.1, 0.2), "lr": (0.03, 0.1, 0.3)}
IMAGES, SIDE, NOISE, EPOCHS = 2000, 14, 0.4, 20


class BestWeights(Callback):
    def __init__(self) -> None:
        self.accuracy = -1.0
        self.weights: dict[str, Tensor] = {}

    def on_validation_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        if (accuracy := float(trainer.callback_metrics["val/acc"])) > self.accuracy:
            self.accuracy, self.weights = accuracy, deepcopy(pl_module.state_dict())


@torch.no_grad()
def accuracy_on(data: TensorDataset, module: LightningModule) -> float:
    inputs, labels = data.tensors
    predicted = torch.cat([module.eval()(batch).argmax(dim=1) for batch in inputs.split(250)])
    return int((predicted == labels).sum()) / len(labels)


def train(seed: int, lr: float, rho: float = 0.0, dataset: str = "Fashion-MNIST") -> Curves:
    seed_everything(seed, verbose=False)
    epochs, callbacks = (EPOCHS, [SharpnessAware(rho=rho)]) if rho else (2 * EPOCHS, [])
    module = ConvClassifier(partial(CosineAnnealingLR, T_max=epochs), lr, weight_decay=5e-4, side=SIDE)
    training, test = SUBSETS[dataset](IMAGES, seed, SIDE)
    held_out = TensorDataset(*SUBSETS[dataset](0, TUNING_SEED, SIDE)[1][:1000])
    loaders = DataLoader(mislabeled(training, NOISE), 64, shuffle=True, drop_last=True), DataLoader(held_out, 250)
    best = BestWeights()
    curves = fit(module, *loaders, callbacks=[*callbacks, best], max_epochs=epochs)
    last = accuracy_on(test, module)
    module.load_state_dict(best.weights)
    return curves | {"last": [last], "stopped": [accuracy_on(test, module)]}


def report(
    run: Runs, axes: Any, seeds: Sequence[int], sgd_grids: Grids = SGD, sam_grids: Grids = SAM, **protocol: Any
) -> None:
    def accuracy(when: str, **settings: Any) -> float:
        return 100 * run(train, **protocol, **settings)[when][-1]

    sam = tune(partial(accuracy, "last"), **sam_grids)
    methods = {
        "SAM, tuned": ("last", sam),
        "SGD, tuned": ("last", tune(partial(accuracy, "last"), **sgd_grids)),
        "SGD, tuned, stopped early": ("stopped", tune(partial(accuracy, "stopped"), **sgd_grids)),
        "SGD at SAM's rate": ("last", {"lr": sam["lr"]}),
        "SAM, stopped early": ("stopped", sam),
    }
    results = {name: [accuracy(when, seed=seed, **each) for seed in seeds] for name, (when, each) in methods.items()}
    print_header("Method", "Settings", "Accuracy", "First row minus this")
    for name, (_, settings) in methods.items():
        gain = "" if name == "SAM, tuned" else paired_difference(results["SAM, tuned"], results[name])
        print_row(name, describe(settings), spread(results[name]), gain)
    labels = [name.replace(" ", "\n") for name in methods]
    axes.plot(labels, [*results.values()], "o-", color="C0", linewidth=1)
    dataset = protocol.get("dataset", "Fashion-MNIST")
    axes.set(title=f"SAM, 40 % wrong {dataset} labels", ylabel="test accuracy (%)", xmargin=0.1)
