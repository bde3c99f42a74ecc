"""SAM: the test accuracy of a small CNN on 5,000 Fashion-MNIST images, against SGD with twice the epochs.

Both use minibatches of 64, a cosine schedule, weight decay 5e-4 and no augmentation. On a separate seed, SGD's learning
rate is tuned first, and then SAM's rho at that rate. Accuracy is that of the last epoch.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

from lightning.pytorch import seed_everything
from torch.optim.lr_scheduler import CosineAnnealingLR
from torch.utils.data import DataLoader

from benchmarks.papers.images import ConvClassifier, subset
from benchmarks.papers.runs import TUNING_SEED, Curves, Runs, fit, paired_difference, print_row, spread
from lightning_fed.callbacks import SharpnessAware

SEEDS = (0, 1, 2, 3, 4)
LEARNING_RATES = (0.01, 0.03, 0.1)
RHOS = (0.05, 0.1, 0.2)


def train(seed: int, lr: float, images: int, epochs: int, rho: float = 0.0) -> Curves:
    seed_everything(seed, verbose=False)
    epochs, callbacks = (epochs, [SharpnessAware(rho=rho)]) if rho else (2 * epochs, [])
    module = ConvClassifier(partial(CosineAnnealingLR, T_max=epochs), lr, weight_decay=5e-4)
    training, test = subset(images, seed)
    loaders = DataLoader(training, 64, shuffle=True, drop_last=True), DataLoader(test, 250)
    return fit(module, *loaders, callbacks=callbacks, max_epochs=epochs, check_val_every_n_epoch=epochs)


def report(run: Runs, axes: Any, seeds: Sequence[int], images: int = 5000, epochs: int = 20) -> None:
    def accuracy(**settings: Any) -> float:
        return 100 * run(train, images=images, epochs=epochs, **settings)["val/acc"][-1]

    lr = max(LEARNING_RATES, key=lambda lr: accuracy(seed=TUNING_SEED, lr=lr))
    rho = max(RHOS, key=lambda rho: accuracy(seed=TUNING_SEED, lr=lr, rho=rho))
    sgd = [accuracy(seed=seed, lr=lr) for seed in seeds]
    sam = [accuracy(seed=seed, lr=lr, rho=rho) for seed in seeds]
    print_row("Learning rate", "rho", "SGD", "SAM", "Gain")
    print_row(lr, rho, spread(sgd, ".2f"), spread(sam, ".2f"), paired_difference(sam, sgd))
    axes.plot([f"SGD, {2 * epochs} epochs", f"SAM, {epochs} epochs"], [sgd, sam], "o-", color="C0", linewidth=1)
    axes.set(title="SAM, paired by seed", ylabel="test accuracy (%)", xmargin=0.3)
