"""Strategies, modules and a fit for the tests of vectorized clients."""

from __future__ import annotations

import re
from contextlib import contextmanager
from typing import Any

import lightning.pytorch as pl
import numpy as np
import pytest
import torch
from federations import CLASSES, all_rows, clients, loaders, silent_trainer, small_network
from torch import Tensor, nn

from lightning_fed import (
    BEERStrategy,
    ChocoStrategy,
    DFedSAMStrategy,
    DSGTStrategy,
    EControlStrategy,
    FedAvgStrategy,
    FedEControlStrategy,
    GossipStrategy,
    MoDeSTStrategy,
)
from lightning_fed.callbacks import Grokfast, MedianGradient, SharpnessAware
from lightning_fed.compression import RandK, TopK
from lightning_fed.federation.plan.participation import UniformSample
from lightning_fed.federation.strategy import FederatedStrategy

STRATEGIES: dict[str, Any] = {
    "fedavg": lambda **s: FedAvgStrategy(**s),
    "fedavg cohort": lambda **s: FedAvgStrategy(cohort_size=5, **s),
    "fedprox": lambda **s: FedAvgStrategy(mu=0.1, **s),
    "fedadam": lambda **s: FedAvgStrategy(server_optimizer=lambda p: torch.optim.Adam(p, lr=0.01), **s),
    "gossip": lambda **s: GossipStrategy(**s),
    "gossip cohort": lambda **s: GossipStrategy(participation=UniformSample(size=5), **s),
    "choco": lambda **s: ChocoStrategy(compressor=TopK(0.3), gamma=0.4, **s),
    "tracking": lambda **s: DSGTStrategy(local_steps=1, **s),
    # Not TopK: after some rounds a last bit decides what it sends.
    "beer": lambda **s: BEERStrategy(compressor=RandK(0.3), local_steps=1, **s),
    "dfedsam": lambda **s: DFedSAMStrategy(rho=0.05, gossip_steps=2, **s),
    "econtrol": lambda **s: EControlStrategy(TopK(0.3), **s),
    "econtrol rounds": lambda **s: FedEControlStrategy(TopK(0.3), local_steps=3, rounds_per_epoch="pass", **s),
    "modest": lambda **s: MoDeSTStrategy(sample_size=4, num_aggregators=2, **s),
}


class Logging(pl.LightningModule):
    """BatchNorm, dropout, noise, a buffer that is replaced, an extra output, and logs of every kind."""

    def __init__(self, norm: bool = True, dropout: float = 0.2, optimizer: Any = None) -> None:
        super().__init__()
        self.net = small_network(norm, dropout)
        self.register_buffer("center", torch.zeros(CLASSES))
        self.optimizer = optimizer or (lambda p: torch.optim.SGD(p, lr=0.1))

    def training_step(self, batch: Any, batch_idx: int) -> dict[str, Tensor]:
        features, labels = batch
        logits = self.net(features + 0.05 * torch.randn_like(features))
        self.center = 0.9 * self.center + 0.1 * logits.detach().mean(0)
        loss = nn.functional.cross_entropy(logits, labels)
        accuracy = (logits.argmax(dim=1) == labels).to(loss.dtype).mean()
        self.log("loss", loss, on_step=True, on_epoch=True)
        self.log_dict({"acc": accuracy, "constant": 2.0}, on_step=False, on_epoch=True)
        self.log("most", accuracy, on_step=False, on_epoch=True, reduce_fx="max")
        self.log("shaped", accuracy.reshape(1), on_step=True)
        self.log("samples", float(len(labels)), on_step=False, on_epoch=True, reduce_fx="sum")
        return {"loss": loss, "logits": {"mean": logits.detach().mean(), "count": len(labels)}}

    def configure_optimizers(self) -> Any:
        return self.optimizer(self.parameters())


def train(
    make: Any, clients_per_step: Any, rounds: int = 5, num_clients: int = 10, module: Any = None, **settings: Any
) -> tuple[FederatedStrategy, pl.Trainer]:
    pl.seed_everything(3, verbose=False)
    strategy = make(num_clients=num_clients, clients_per_step=clients_per_step)
    dataset = settings.pop("dataset", None) or clients(num_clients)
    trainer = silent_trainer(strategy, **{"max_epochs": rounds, "precision": "64-true", **settings})
    trainer.fit(module() if module else Logging(), loaders(dataset)[0])
    return strategy, trainer


@contextmanager
def falls_back(reason: str = ""):
    """Inside, exactly one warning says that clients train sequentially, and why."""
    with pytest.warns(UserWarning, match="trains clients one by one") as caught:
        yield
    (message,) = [str(each.message) for each in caught if "trains clients one by one" in str(each.message)]
    assert re.search(reason, message), message


def rows_of(strategy: FederatedStrategy) -> np.ndarray:
    if strategy.bank.keeps_rows:
        return all_rows(strategy)
    return torch.cat(strategy.bank.consensus[:2]).numpy()


OPTIMIZERS = {
    "momentum": lambda p: torch.optim.SGD(p, lr=0.05, momentum=0.9, weight_decay=1e-3, nesterov=True),
    "adamw": lambda p: torch.optim.AdamW(p, lr=0.01),
    "adagrad": lambda p: torch.optim.Adagrad(p, lr=0.02),
    "rmsprop": lambda p: torch.optim.RMSprop(p, lr=0.001),
}


CALLBACKS = {
    "sam": lambda: [SharpnessAware(0.1)],
    "asam": lambda: [SharpnessAware(0.5, adaptive=True)],
    "grokfast": lambda: [Grokfast(alpha=0.8)],
    "grokfast ma": lambda: [Grokfast("ma", window=3, warmup=0)],
    "median": lambda: [MedianGradient(0.05)],
    "both": lambda: [SharpnessAware(0.1), Grokfast(alpha=0.8)],
}
