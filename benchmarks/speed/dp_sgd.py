"""CPU time of DP-SGD with one client, relative to Opacus in a plain loop and in a Trainer. The sides alternate."""

from __future__ import annotations

import argparse
from collections.abc import Callable
from statistics import median
from time import process_time
from typing import Any

import torch
from lightning.pytorch import LightningModule, Trainer
from opacus import PrivacyEngine
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader

from benchmarks.quiet import QUIET, quieten
from benchmarks.speed.throughput import spread
from benchmarks.speed.workloads import pin_allocator
from lightning_fed import FedAvgStrategy, SampleLevelPrivacy
from lightning_fed.modules.networks import MLP, lenet

BATCH, DELTA = 64, 1e-5
# A network, the side of its images, and the steps of an epoch.
WORKLOADS: dict[str, tuple[Callable[[], nn.Module], int, int]] = {
    "MLP on 8x8": (lambda: MLP(10, 1), 8, 50),
    "LeNet on 28x28": (lambda: lenet(10, 1), 28, 10),
}


class Classifier(LightningModule):
    def __init__(self, network: nn.Module, optimizer: torch.optim.Optimizer | None = None) -> None:
        super().__init__()
        self.network, self.optimizer = network, optimizer

    def training_step(self, batch: list[Tensor], batch_idx: int) -> Tensor:
        return cross_entropy(self.network(batch[0]), batch[1])

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return self.optimizer or torch.optim.SGD(self.parameters(), lr=0.1)


def make_private(network: nn.Module, loader: DataLoader[Any]) -> Any:
    return PrivacyEngine(accountant="rdp").make_private(
        module=network,
        optimizer=torch.optim.SGD(network.parameters(), lr=0.1),
        data_loader=loader,
        noise_multiplier=1.0,
        max_grad_norm=1.0,
    )


def plain(network: nn.Module, loader: DataLoader[Any], epochs: int) -> None:
    network, optimizer, loader = make_private(network, loader)
    for _ in range(epochs):
        for images, labels in loader:
            optimizer.zero_grad()
            cross_entropy(network(images), labels).backward()
            optimizer.step()


def in_trainer(network: nn.Module, loader: DataLoader[Any], epochs: int) -> None:
    network, optimizer, loader = make_private(network, loader)
    Trainer(accelerator="cpu", max_epochs=epochs, **QUIET).fit(Classifier(network, optimizer), loader)


def federated(network: nn.Module, loader: DataLoader[Any], epochs: int) -> None:
    privacy = SampleLevelPrivacy(clip=1.0, noise_multiplier=1.0, delta=DELTA)
    strategy = FedAvgStrategy(num_clients=1, sample_privacy=privacy)
    Trainer(strategy=strategy, accelerator="cpu", max_epochs=epochs, **QUIET).fit(Classifier(network), loader)


def seconds(side: Callable[..., None], *arguments: Any) -> float:
    start = process_time()
    side(*arguments)
    return process_time() - start


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--repeats", type=int, default=5)
    parser.add_argument("--epochs", type=int, default=6)
    parser.add_argument("--network", default="", help="only the workloads whose name contains this")
    args = parser.parse_args()
    quieten()
    pin_allocator()
    sides = plain, in_trainer, federated
    print("| network | steps | plain loop, ms per step | ours / plain loop | ours / Trainer |\n|---|---|---|---|---|")
    for name, (make, side, steps) in WORKLOADS.items():
        if args.network not in name:
            continue
        # A list, so that both sides collate single samples; the engine has a faster path for a TensorDataset.
        data = [*zip(torch.randn(BATCH * steps, 1, side, side), torch.randint(10, (BATCH * steps,)))]
        loader = DataLoader(data, BATCH)
        for warm_up in sides:
            warm_up(make(), loader, 1)
        times = [[seconds(f, make(), loader, args.epochs) for f in sides] for _ in range(args.repeats)]
        per_step = 1e3 * median(row[0] for row in times) / (steps * args.epochs)
        ratios = " | ".join(spread([row[-1] / row[other] for row in times]) for other in (0, 1))
        print(f"| {name} | {steps * args.epochs} | {per_step:.1f} | {ratios} |", flush=True)


if __name__ == "__main__":
    main()
