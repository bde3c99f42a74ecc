"""Neural collapse: the metrics of a small CNN on 200 Fashion-MNIST images per class, past zero training error.

As in the notebook of Papyan, Han and Donoho, SGD has minibatches of 128 and the rate 0.0679, which is divided by ten
after each third. The run has far fewer steps, so the weight decay is 5e-3 instead of 5e-4; one control keeps 5e-4.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

import torch
from lightning.pytorch import seed_everything
from torch.optim.lr_scheduler import StepLR
from torch.utils.data import DataLoader, TensorDataset

from benchmarks.papers.images import ConvClassifier, subset
from benchmarks.papers.runs import Curves, Runs, draw, fit, print_header, print_row
from lightning_fed.callbacks import NeuralCollapseMonitor

SEEDS = (0, 1, 2)
METRICS = ("nc1", "nc2", "nc3", "nc4")
INTERVAL = 3


def train(seed: int, weight_decay: float, per_class: int = 200, epochs: int = 150, lr: float = 0.0679) -> Curves:
    seed_everything(seed, verbose=False)
    pool, _ = subset(20 * per_class, seed)
    chosen = torch.cat([torch.where(pool.tensors[1] == label)[0][:per_class] for label in range(10)])
    training = TensorDataset(*pool[chosen])
    module = ConvClassifier(partial(StepLR, step_size=epochs // 3), lr, weight_decay, hidden_layers=2)
    monitor = NeuralCollapseMonitor(every_n_epochs=INTERVAL, plots=False)
    loaders = DataLoader(training, 128, shuffle=True), DataLoader(training, 250)  # validation gives the training error
    curves = fit(module, *loaders, callbacks=[monitor], max_epochs=epochs, check_val_every_n_epoch=INTERVAL)
    return curves | {name: [dict(monitor.curves[name])[epoch] for epoch in curves["epoch"]] for name in METRICS}


def report(run: Runs, axes: Any, seeds: Sequence[int], control: bool = True, **protocol: Any) -> None:
    print_header("Weight decay", "Seed", "First epoch without errors", *map(str.upper, METRICS))
    for decay, chosen in [(5e-3, seeds), (5e-4, seeds[:1])][: 1 + control]:
        runs = [run(train, seed=seed, weight_decay=decay, **protocol) for seed in chosen]
        draw(axes, runs, "epoch", "nc1", f"weight decay {decay}")
        for seed, curves in zip(chosen, runs, strict=True):
            if 1 not in curves["val/acc"]:
                print_row(decay, seed, "none")
                continue
            fitted = curves["val/acc"].index(1)
            cells = (f"{curves[name][fitted]:.2g}→{curves[name][-1]:.2g}" for name in METRICS)
            print_row(decay, seed, int(curves["epoch"][fitted]), *cells)
            axes.plot(curves["epoch"][fitted], curves["nc1"][fitted], "k.")
    axes.set(title="Neural collapse (dots: zero error)", xlabel="epoch", ylabel="NC1", yscale="log")
