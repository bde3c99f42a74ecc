"""Tiny federated fits whose results must not depend on the devices or on an interruption."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

from lightning_fed import DFedSAMStrategy, EControlStrategy, FedAvgStrategy, FederatedStrategy, MoDeSTStrategy
from lightning_fed._lightning import LightningModule, Trainer
from lightning_fed.cli.doctor.cluster import Cluster

STRATEGIES: dict[str, Callable[..., FederatedStrategy]] = {
    "FedAvg": FedAvgStrategy,
    "DFedSAM": DFedSAMStrategy,
    "MoDeST": partial(MoDeSTStrategy, sample_size=3),
    "EControl": EControlStrategy,
}
TOLERANCE = 1e-6


class Classifier(LightningModule):
    """Trains in float64, so that a device's rounding does not change which entries Top-K selects."""

    def __init__(self) -> None:
        super().__init__()
        self.net = nn.Sequential(nn.Linear(6, 16), nn.Tanh(), nn.Linear(16, 3)).double()

    def training_step(self, batch: list[Tensor], batch_idx: int) -> Tensor:
        return nn.functional.cross_entropy(self.net(batch[0]), batch[1])

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.1, momentum=0.5)


def fit(name: str, cluster: Cluster, num_clients: int, epochs: int = 2, resume: str | None = None) -> Trainer:
    """Train with one of ``STRATEGIES``."""
    strategy = cluster.strategy(STRATEGIES[name], num_clients=num_clients)
    trainer = cluster.trainer(strategy, max_epochs=epochs, barebones=True)
    torch.manual_seed(0)
    features = torch.randn(8 * num_clients, 6, dtype=torch.float64)
    trainer.fit(Classifier(), DataLoader(TensorDataset(features, features[:, :3].argmax(dim=1)), 4), ckpt_path=resume)
    return trainer


def weights_of(trainer: Trainer) -> Tensor:
    return nn.utils.parameters_to_vector(trainer.lightning_module.parameters()).detach().cpu()


def resumed_fit(name: str, cluster: Cluster, num_clients: int, parent: str | None) -> Trainer:
    """Like :func:`fit`, but saved and resumed after the first epoch."""
    first = fit(name, cluster, num_clients, epochs=1)
    with shared_directory(first, parent) as directory:
        path = os.path.join(directory, "doctor.ckpt")
        first.save_checkpoint(path)
        return fit(name, cluster, num_clients, resume=path)


@contextmanager
def shared_directory(trainer: Trainer, parent: str | None) -> Iterator[str]:
    """A temporary directory that rank 0 creates and removes.

    Raises:
        RuntimeError: if a rank cannot see it.
    """
    strategy = trainer.strategy
    assert isinstance(strategy, FederatedStrategy)
    with tempfile.TemporaryDirectory(prefix="doctor-", dir=parent) if trainer.is_global_zero else nullcontext() as own:
        directory = strategy.gather_plain(own)[0]
        if missing := [rank for rank, sees in enumerate(strategy.gather_plain(os.path.isdir(directory))) if not sees]:
            raise RuntimeError(f"Ranks {missing} cannot see {directory}. Set --dir to a directory on shared storage.")
        yield directory
        strategy.barrier()


def compare(actual: Tensor, expected: Tensor, reference: str) -> str:
    """Describe the largest difference between two models.

    Raises:
        RuntimeError: if it exceeds the tolerance.
    """
    difference = float((actual - expected).abs().max())
    if not difference <= TOLERANCE:
        raise RuntimeError(f"The weights differ from {reference} by {difference:.1e} (tolerance {TOLERANCE:g}).")
    return f"largest difference from {reference}: {difference:.1e}"
