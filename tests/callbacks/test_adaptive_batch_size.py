"""Batches grow by the norm test, between epochs alone, and a federation refuses that by name."""

from __future__ import annotations

import math
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import numpy as np
import pytest
import torch
from federations import Classifier, clients, samples, silent_trainer
from lightning.pytorch.callbacks import GradientAccumulationScheduler
from torch.utils.data import DataLoader

from lightning_fed import FedAvgStrategy
from lightning_fed.callbacks import AdaptiveBatchSize
from lightning_fed.callbacks.adaptive_batch_size import norm_test
from lightning_fed.callbacks.geometry.gradient_coherence import coherence


def test_the_norm_test_is_that_of_the_single_gradients() -> None:
    g = np.random.default_rng(0).normal(size=(32, 6)) + 0.4
    expected = np.cov(g.T).trace() / (0.1**2 * (g.mean(axis=0) ** 2).sum())
    q = coherence([row] for row in torch.from_numpy(g)).m_coherence
    assert norm_test(q, 32, eta=0.1) == pytest.approx(expected, rel=1e-10)
    assert norm_test(0, 32, eta=0.1) == math.inf and norm_test(32, 32, eta=0.1) == 0


class Sizes(pl.Callback):
    """Optimizer steps of each epoch, and how many batches made one."""

    def __init__(self) -> None:
        self.seen: list[tuple[int, int]] = []

    def on_train_epoch_start(self, trainer: pl.Trainer, pl_module: pl.LightningModule) -> None:
        self.before = trainer.global_step, trainer.accumulate_grad_batches

    def on_train_epoch_end(self, trainer: pl.Trainer, pl_module: pl.LightningModule) -> None:
        self.seen.append((trainer.global_step - self.before[0], self.before[1]))


def fit(monitor: AdaptiveBatchSize, epochs: int = 4, **resume: Any) -> tuple[pl.Trainer, Sizes]:
    sizes = Sizes()
    pl.seed_everything(0, verbose=False)
    trainer = silent_trainer("auto", max_epochs=epochs, callbacks=[monitor, sizes])
    trainer.fit(Classifier(dropout=0.0), DataLoader(samples(80), 8), **resume)
    return trainer, sizes


def test_batches_grow_as_the_test_asks_and_never_shrink(tmp_path: Path) -> None:
    monitor = AdaptiveBatchSize(max_batch_size=80, eta=1.0, num_samples=16)
    trainer, sizes = fit(monitor)
    wanted = np.maximum.accumulate([size for _, size in monitor.curves["wanted"]])
    batches = [max(1, min(math.ceil(size / 8), 80 // 8)) for size in wanted]
    assert sizes.seen == [(math.ceil(10 / together), together) for together in batches[:4]]
    assert batches[-1] > 1 and trainer.callback_metrics["batch_size/wanted"] == pytest.approx(
        monitor.curves["wanted"][-1][1]
    )

    trainer, _ = fit(AdaptiveBatchSize(max_batch_size=80, eta=1.0, num_samples=16), epochs=2)
    trainer.save_checkpoint(tmp_path / "half.ckpt")
    resumed, rest = fit(AdaptiveBatchSize(max_batch_size=80, eta=1.0, num_samples=16), ckpt_path=tmp_path / "half.ckpt")
    assert rest.seen == sizes.seen[2:] and resumed.global_step == sum(steps for steps, _ in sizes.seen)


def test_what_cannot_grow_is_refused() -> None:
    def refused(strategy: Any, module: pl.LightningModule, data: Any, message: str, *others: pl.Callback) -> None:
        trainer = silent_trainer(strategy, callbacks=[AdaptiveBatchSize(64), *others])
        with pytest.raises(ValueError, match=message):
            trainer.fit(module, data)

    loader = DataLoader(samples(40), 8)
    planned = "FedAvgStrategy requires a fixed batch size.*GradientCoherence"
    refused(FedAvgStrategy(num_clients=4), Classifier(), DataLoader(clients(4), 8), planned)
    refused(
        "auto",
        Classifier(),
        loader,
        "both control gradient accumulation. Remove one",
        GradientAccumulationScheduler({1: 2}),
    )
    refused("auto", Classifier(), DataLoader(samples(80), 80), "max_batch_size=64 is below the 80 samples")
    refused("auto", Classifier(), DataLoader(samples(40), batch_sampler=[[0, 1], [2]]), "batch_size, which is None")
