"""What all monitors of the loss promise: training does not notice them, alone or in a federation."""

from __future__ import annotations

import random
from collections.abc import Callable
from functools import cache, partial
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import numpy as np
import pytest
import torch
from federations import Classifier, Noisy, clients, samples, silent_trainer
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.plugins.precision import MixedPrecision
from torch import Tensor, nn
from torch.utils.data import DataLoader

from lightning_fed import DFedSAMStrategy, GossipStrategy
from lightning_fed.callbacks import (
    GradientCoherence,
    GradientWeightAlignment,
    HealthMonitor,
    HessianSpectrum,
    LocalLipschitz,
    SharpnessMonitor,
)
from lightning_fed.callbacks.geometry.loss_monitor import LossMonitor

Sharpness = partial(SharpnessMonitor, every_n_epochs=1, batch_size=200, trace_samples=2, iterations=5)
MONITORS = {
    "sharpness": Sharpness,
    "sharpness in training mode": partial(Sharpness, mode="train"),
    "coherence": partial(GradientCoherence, num_samples=8),
    "alignment": GradientWeightAlignment,
    "health": HealthMonitor,
    "lipschitz": partial(LocalLipschitz, points=2),
    "spectrum": partial(HessianSpectrum, top=2, steps=4, probes=2, every_n_epochs=1),
}


class Counting(Classifier):
    """Draws from all generators, keeps a buffer, calculates with a metric's value, and logs it."""

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("calls", torch.zeros(()))

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        self.calls = self.calls + 1
        features, labels = batch
        logits = self(features + 0.1 * torch.randn_like(features) + 0.1 * random.random() + 0.1 * np.random.rand())
        self.log("train/error", 1 - self.train_accuracy(logits, labels))
        self.log("train/acc", self.train_accuracy, on_step=False, on_epoch=True)
        return nn.functional.cross_entropy(logits, labels)

    def configure_optimizers(self) -> Any:
        return torch.optim.Adam(self.parameters(), lr=0.01)


class Vectorizable(Classifier):
    """Logs tensors alone, which can be told apart by client in a wave."""

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        loss = nn.functional.cross_entropy(self(batch[0]), batch[1])
        self.log("train/acc", loss.detach(), on_epoch=True)
        return loss


class Watch(pl.Callback):
    """What there is when each epoch ends, after the monitor."""

    def __init__(self) -> None:
        self.seen: list[Any] = []

    def on_train_epoch_end(self, trainer: pl.Trainer, pl_module: pl.LightningModule) -> None:
        state = [value for entry in trainer.optimizers[0].state.values() for value in entry.values()]
        gradients = [p.grad for p in pl_module.parameters() if p.grad is not None]
        self.seen.append([value.clone().numpy() for value in [*gradients, *state, *pl_module.state_dict().values()]])
        self.seen.append([torch.get_rng_state().numpy(), np.random.get_state()[1], random.getstate()[1]])
        self.seen.append([[layer.training for layer in pl_module.modules()]])


def trained(
    monitors: list[LossMonitor], strategy: Any, module: pl.LightningModule, data: Any, **settings: Any
) -> dict[str, Any]:
    """All that three epochs leave behind but what monitors have logged."""
    watch = Watch()
    pl.seed_everything(0, verbose=False)
    trainer = silent_trainer(strategy, callbacks=[*monitors, watch], **settings)
    trainer.fit(module, DataLoader(data, 8, shuffle=True), DataLoader(samples(37, seed=1), 10))
    logged = {name for monitor in monitors for name in trainer.callback_metrics if name.startswith(monitor.prefix)}
    assert bool(logged) == bool(monitors)
    metrics = {name: float(value) for name, value in trainer.callback_metrics.items() if name not in logged}
    return {
        "epochs": watch.seen,
        "metrics": metrics,
        "weights": [value.numpy() for value in module.state_dict().values()],
    }


ALONE: Callable[[], Any] = lambda: "auto"  # noqa: E731
ONE_BY_ONE = partial(GossipStrategy, num_clients=4, optimizer_state="keep")
WITH_SAM = partial(DFedSAMStrategy, num_clients=4, optimizer_state="keep")
IN_WAVES = partial(GossipStrategy, num_clients=4, clients_per_step=4)


@cache
def outcome(strategy: Callable[[], Any], *names: str) -> dict[str, Any]:
    module, data = (Vectorizable, clients(4)) if strategy is IN_WAVES else (Counting, Noisy())
    torch.manual_seed(0)
    fresh = module()
    return trained([MONITORS[name]() for name in names], strategy(), fresh, data)


@pytest.mark.parametrize("name", MONITORS)
@pytest.mark.parametrize("strategy", [ALONE, ONE_BY_ONE, WITH_SAM, IN_WAVES], ids=["alone", "clients", "sam", "waves"])
def test_training_does_not_notice(strategy: Callable[[], Any], name: str) -> None:
    plain = outcome(strategy)
    np.testing.assert_equal(outcome(strategy, name), plain)
    assert {"train/acc", "val/acc"} <= plain["metrics"].keys() and len(plain["epochs"]) == 9


@cache
def outcome_and_scale(*names: str) -> tuple[dict[str, Any], float]:
    monitors = [MONITORS[name]() for name in names]
    scaler = torch.amp.GradScaler("cpu", init_scale=1024.0, growth_interval=3)
    half = {"plugins": [MixedPrecision("16-mixed", "cpu", scaler)], "accumulate_grad_batches": 4}
    torch.manual_seed(0)
    return trained(monitors, "auto", Counting(), Noisy(), **half), scaler.get_scale()


@pytest.mark.parametrize("name", MONITORS)
def test_nor_does_it_with_accumulation_and_a_loss_scaler(name: str) -> None:
    plain = outcome_and_scale()
    np.testing.assert_equal(outcome_and_scale(name), plain)
    assert plain[1] > 1024


@pytest.mark.filterwarnings("ignore:Be aware that when using `ckpt_path`")
@pytest.mark.parametrize("name", MONITORS)
def test_a_resumed_run_goes_on_to_the_bit(name: str, tmp_path: Path) -> None:
    def fit(seed: int, **resume: Any) -> list[Any]:
        pl.seed_everything(seed, verbose=False)
        module, monitor = Classifier(dropout=0.0), MONITORS[name]()
        saves = [] if resume else [ModelCheckpoint(tmp_path, "{epoch}", save_top_k=-1)]
        trainer = silent_trainer("auto", max_epochs=4, callbacks=[monitor, *saves], enable_checkpointing=not resume)
        trainer.fit(module, DataLoader(samples(40), 8), **resume)
        return [monitor.state_dict(), [value.numpy() for value in module.state_dict().values()]]

    whole = fit(0)
    np.testing.assert_equal(fit(1, ckpt_path=tmp_path / "epoch=1.ckpt"), whole)
    assert all([done for done, _ in points][-4:] == [1, 2, 3, 4] for points in whole[0]["curves"].values())
