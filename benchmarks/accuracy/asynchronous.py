"""Servers that do not wait against FedAvg: accuracy on digits over virtual time, and whom they neglect.

20 clients share the training images with Dirichlet(0.3) label skew, and train all the time: 6 local steps of 16 images
a visit (FedASMU: 3 before it asks and 3 after, FedCompass: 2 to 12). Their speeds are log-normal; the slowest takes
about ten times as long as the fastest. Each algorithm has its own learning rate, tuned on a seed of its own by the mean
validation accuracy over all of the time; the table has test accuracies.

Slow clients' bias is measured where the right answer is known: client i has the loss ``||x - b_i||^2 / 2``, so a server
that treats all alike ends at the mean b. Given is how far from it the model is on average in the second half of the
time, divided by how far the b_i are. Clients, speeds and settings are as before.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from typing import Any

import numpy as np
import torch
from joblib import Memory
from lightning.pytorch import Callback, LightningModule, Trainer, seed_everything
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

from benchmarks.quiet import QUIET, quieten
from lightning_fed import LogNormal, VirtualClock
from lightning_fed.callbacks.figures import new_figure
from lightning_fed.data import DigitsDataModule, FederatedDataset
from lightning_fed.federation.strategy import FederatedStrategy
from lightning_fed.modules import ImageClassifier
from lightning_fed.partition import Dirichlet
from lightning_fed.strategies import (
    FedASMUStrategy,
    FedAsyncStrategy,
    FedAvgStrategy,
    FedBuffStrategy,
    FedCompassStrategy,
    FedFixStrategy,
)

CLIENTS, ALPHA, BATCH = 20, 0.3, 16
LRS = (0.05, 0.1, 0.2, 0.4, 0.8)
TUNING_SEED, TARGET = 100, 0.9
MOMENTS = 301  # at which accuracies are compared
BIAS_SECONDS = 150.0  # of virtual time
STRATEGIES: dict[str, Callable[..., FederatedStrategy]] = {
    "FedAvg": partial(FedAvgStrategy, local_steps=6),
    "FedFix": partial(FedFixStrategy, interval=1.0, local_steps=6),
    "FedBuff": partial(FedBuffStrategy, buffer_size=10, local_steps=6),
    "FedAsync": partial(FedAsyncStrategy, local_steps=6),
    "FedASMU": partial(FedASMUStrategy, local_steps=3),
    "FedCompass": partial(FedCompassStrategy, min_steps=2, max_steps=12),
}


class Course(Callback):
    """What is seen of the server's model after each round, until the time is up.

    Args:
        seconds: of virtual time.
        see: looks at it.
        first: what it would have seen at the start.
    """

    def __init__(self, seconds: float, see: Callable[[Trainer], Any], first: Any) -> None:
        self.end, self.see = seconds, see
        self.seconds, self.seen = [0.0], [first]

    def on_train_epoch_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        strategy = trainer.strategy
        assert isinstance(strategy, FederatedStrategy) and strategy.clock is not None
        self.seconds.append(strategy.clock.elapsed)
        self.seen.append(self.see(trainer))
        trainer.should_stop = self.seconds[-1] >= self.end

    def at(self, seconds: np.ndarray) -> np.ndarray:
        """What was seen of the model that the server had at these times."""
        return np.array(self.seen)[np.searchsorted(self.seconds, seconds, side="right") - 1]


def train(name: str, seed: int, course: Course, module: LightningModule, *data: Any) -> None:
    """With one algorithm, until the course ends."""
    clock = VirtualClock(seconds_per_step=LogNormal(median=0.15, sigma=0.6))
    strategy = STRATEGIES[name](num_clients=CLIENTS, clock=clock, clients_per_step=CLIENTS, seed=seed)
    trainer = Trainer(
        strategy=strategy, max_epochs=-1, callbacks=[course], accelerator="cpu", num_sanity_val_steps=0, **QUIET
    )
    trainer.fit(module, *data)


def accuracy(name: str, lr: float, seed: int, seconds: float) -> np.ndarray:
    """On digits, at :data:`MOMENTS` of the time; on validation images for the tuning seed, else on test images."""
    quieten()
    seed_everything(seed, verbose=False)
    data = DigitsDataModule(num_clients=CLIENTS, partitioner=Dirichlet(ALPHA), batch_size=BATCH, seed=seed)
    images = data.val_dataloader() if seed == TUNING_SEED else data.test_dataloader()
    course = Course(seconds, lambda trainer: float(trainer.callback_metrics["val/acc"]), first=0.1)
    train(name, seed, course, ImageClassifier("mlp", lr=lr), data.train_dataloader(), images)
    return course.at(np.linspace(0, seconds, MOMENTS))


class Distance(LightningModule):
    """The model x ``[10]``, whose loss is half its squared distance from the client's only sample."""

    def __init__(self) -> None:
        super().__init__()
        self.x = nn.Parameter(torch.zeros(10))

    def training_step(self, batch: list[Tensor], batch_idx: int) -> Tensor:
        return (self.x - batch[0]).square().sum() / 2

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.1)


def bias(name: str, seed: int, seconds: float) -> float:
    """How far the mean model is from that of FedAvg, in mean distances of the clients' optima from it."""
    quieten()
    b = torch.randn(CLIENTS, 10, generator=torch.Generator().manual_seed(seed))
    data = FederatedDataset(TensorDataset(b), [[client] for client in range(CLIENTS)])
    course = Course(seconds, lambda trainer: trainer.model.x.detach().numpy().copy(), first=np.zeros(10))
    train(name, seed, course, Distance(), DataLoader(data))
    x = course.at(np.linspace(seconds / 2, seconds, MOMENTS)).mean(axis=0)
    optima = b.numpy()
    spread = np.linalg.norm(optima - optima.mean(axis=0), axis=1).mean()
    return float(np.linalg.norm(x - optima.mean(axis=0)) / spread)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=30.0, help="of virtual time")
    parser.add_argument("--processes", type=int, default=1, help="that share the runs")
    parser.add_argument("--folder", help="where runs are kept, so that a stopped benchmark goes on")
    parser.add_argument("--plot", help="where to draw the curves")
    args = parser.parse_args()
    measure_accuracy, measure_bias = map(Memory(args.folder, verbose=0).cache, (accuracy, bias))
    names, seeds = list(STRATEGIES), range(args.seeds)
    with ProcessPoolExecutor(args.processes) as pool:
        ends = {name: [pool.submit(measure_bias, name, seed, BIAS_SECONDS) for seed in seeds] for name in names}
        tuning = {
            (name, lr): pool.submit(measure_accuracy, name, lr, TUNING_SEED, args.seconds)
            for name in names
            for lr in LRS
        }
        rates = {name: max(LRS, key=lambda lr: tuning[name, lr].result().mean()) for name in names}
        runs = {
            name: [pool.submit(measure_accuracy, name, rates[name], seed, args.seconds) for seed in seeds]
            for name in names
        }
        curves = {name: np.stack([run.result() for run in runs[name]]) for name in names}
        biases = {name: np.array([run.result() for run in ends[name]]) for name in names}
    print("| algorithm | lr | virtual seconds to 90 % | accuracy, last tenth of the time | slow clients' bias |")
    print("|---" * 5 + "|")
    for name, of_seeds in curves.items():
        reached = of_seeds >= TARGET
        seconds = reached.argmax(axis=1)[reached.any(axis=1)] * args.seconds / (MOMENTS - 1)
        to_target = f"{shown(seconds, 1)} ({len(seconds)} of {len(of_seeds)})" if len(seconds) else "-"
        last = of_seeds[:, -(MOMENTS // 10) :].mean(axis=1)
        print(f"| {name} | {rates[name]} | {to_target} | {shown(last, 3)} | {shown(biases[name], 2)} |")
    if args.plot:
        draw(curves, biases, args.seconds, args.plot)


def shown(of_seeds: np.ndarray, digits: int) -> str:
    """Mean and standard deviation."""
    return f"{of_seeds.mean():.{digits}f} ± {of_seeds.std():.{digits}f}"


def draw(curves: dict[str, np.ndarray], biases: dict[str, np.ndarray], seconds: float, path: str) -> None:
    """Mean accuracy over the seeds; mean and standard deviation of the bias."""
    figure = new_figure(10, 4)
    left, right = figure.subplots(1, 2, width_ratios=[2, 1])
    for name, of_seeds in curves.items():
        left.plot(np.linspace(0, seconds, MOMENTS), of_seeds.mean(axis=0), label=name)
    left.set(xlabel="virtual seconds", ylabel="test accuracy", ylim=(0, 1))
    left.legend()
    means, deviations = zip(*((of_seeds.mean(), of_seeds.std()) for of_seeds in biases.values()))
    right.barh(list(biases), means, xerr=deviations, color=[f"C{number}" for number in range(len(biases))])
    right.invert_yaxis()
    right.set(xlabel="slow clients' bias")
    for axes in (left, right):
        axes.grid(color="0.9")
        axes.set_axisbelow(True)
    figure.savefig(path, dpi=150)


if __name__ == "__main__":
    main()
