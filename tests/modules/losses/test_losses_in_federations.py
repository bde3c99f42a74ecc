"""Losses in a federation of four clients: one by one and in waves alike, with state of each client's own, resumable."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import pytest
import torch
from federations import CLASSES, all_rows, clients, loaders, samples, silent_trainer, small_network
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import Tensor, nn
from torch.utils.data import DataLoader

from lightning_fed import FedAvgStrategy, GossipStrategy
from lightning_fed.callbacks import SharpnessAware
from lightning_fed.modules import (
    ALDRKL,
    LDRKL,
    MESA,
    SAF,
    BalancedAccuracyLoss,
    BalancedSoftmax,
    ClassNormalizedLoss,
    DomainAlignment,
    FBetaLoss,
    SpectralDecoupling,
    SpectralRegularization,
)


class WithLoss(pl.LightningModule):
    """A loss made for the network, called with what it needs."""

    def __init__(self, loss: Callable[[nn.Module], nn.Module], norm: bool = False) -> None:
        super().__init__()
        self.net = small_network(norm, dropout=0.0)
        self.loss = loss(self.net)

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        features, labels = batch
        logits = self.net(features)
        if isinstance(self.loss, DomainAlignment):
            alignment = self.loss(logits, labels, self.net[:3](features), labels % 2)
            return nn.functional.cross_entropy(logits, labels) + 0.1 * alignment
        if isinstance(self.loss, (FBetaLoss, BalancedAccuracyLoss)):
            return self.loss(logits[:, :2], labels % 2)
        if isinstance(self.loss, SpectralRegularization):
            return nn.functional.cross_entropy(logits, labels) + 0.1 * self.loss(self.net)
        if isinstance(self.loss, ClassNormalizedLoss):
            return self.loss(logits, labels, self.net.parameters())
        if isinstance(self.loss, SAF):  # batches have no numbers here: the samples of a client are told by a feature
            return self.loss(logits, labels, (features[:, 0] * 1e4).long() % 48)
        return self.loss(logits, labels, *(features,) * isinstance(self.loss, MESA))

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.1, momentum=0.9)


LOSSES: dict[str, Callable[[nn.Module], nn.Module]] = {
    "MESA": MESA,
    "LDR-KL": lambda net: LDRKL(),
    "ALDR-KL": lambda net: ALDRKL(),
    "spectral decoupling": lambda net: SpectralDecoupling(),
    "balanced softmax": lambda net: BalancedSoftmax(CLASSES),
    "spectral regularization": lambda net: SpectralRegularization(),
    "F1": lambda net: FBetaLoss(amplification=5.0),
    "balanced accuracy": lambda net: BalancedAccuracyLoss(5.0),
    **{
        kind: lambda net, kind=kind: DomainAlignment(2, kind)  # type: ignore[misc]
        for kind in ("fishr", "fish", "gradient", "hessian_gradient", "hessian_diagonal")
    },
}


def train(loss: Callable[[nn.Module], nn.Module], **settings: Any) -> FedAvgStrategy:
    pl.seed_everything(3, verbose=False)
    strategy = FedAvgStrategy(num_clients=4, **settings)
    trainer = silent_trainer(strategy, max_epochs=3, precision="64-true")
    trainer.fit(WithLoss(loss), loaders(clients(4))[0])
    return strategy


@pytest.mark.parametrize("name", LOSSES)
def test_waves_train_what_single_clients_train(name: str) -> None:
    alone, together = train(LOSSES[name]), train(LOSSES[name], clients_per_step=4)
    torch.testing.assert_close(*(strategy.bank.consensus[0] for strategy in (alone, together)), rtol=0, atol=1e-10)
    for client in range(4):
        assert torch.equal(together.bank.counters_of(client), alone.bank.counters_of(client))


@pytest.mark.parametrize("name", ["LDR-KL", "ALDR-KL", "spectral decoupling"])
def test_accumulated_batches_are_one_large_batch(name: str) -> None:
    weights = []
    for batch_size, accumulate in ((16, 1), (4, 4)):
        pl.seed_everything(3, verbose=False)
        module = WithLoss(LOSSES[name])
        trainer = silent_trainer("auto", precision="64-true", accumulate_grad_batches=accumulate)
        trainer.fit(module, DataLoader(samples(48), batch_size))
        weights.append(torch.cat([weight.detach().flatten() for weight in module.parameters()]))
    torch.testing.assert_close(*weights, rtol=0, atol=1e-10)


@pytest.mark.parametrize(
    ("loss", "reason"),
    [
        (lambda net: SAF(48, CLASSES, start_epoch=3), "."),
        (lambda net: ClassNormalizedLoss(), "."),
    ],
    ids=["SAF", "class-normalized"],
)
def test_some_are_refused_in_waves_by_name(loss: Any, reason: str) -> None:
    with pytest.warns(UserWarning, match=f"clients_per_step=4 trains clients one by one: .*{reason}"):
        together = train(loss, clients_per_step=4)
    torch.testing.assert_close(together.bank.consensus[0], train(loss).bank.consensus[0], rtol=0, atol=1e-10)


@pytest.mark.filterwarnings("ignore:Be aware that when using `ckpt_path`")
@pytest.mark.parametrize(
    "loss",
    [MESA, lambda net: SAF(48, CLASSES, epochs_back=1, start_epoch=1), lambda net: BalancedSoftmax(CLASSES)],
    ids=["MESA", "SAF", "balanced softmax"],
)
@pytest.mark.parametrize("strategy", [None, GossipStrategy])
@pytest.mark.parametrize("sharpness_aware", [False, True])
def test_a_resumed_run_ends_with_the_same_bits(loss: Any, strategy: Any, sharpness_aware: bool, tmp_path: Path) -> None:
    def fit(resume: Path | None = None) -> Any:
        pl.seed_everything(3 if resume is None else 99, verbose=False)
        federated = strategy and strategy(num_clients=4)
        callbacks: list[Any] = [SharpnessAware()] * sharpness_aware
        if resume is None:
            callbacks.append(ModelCheckpoint(tmp_path, "{epoch}", save_top_k=-1))
        module = WithLoss(loss, norm=True)
        trainer = silent_trainer(
            federated or "auto", callbacks=callbacks, enable_checkpointing=resume is None, max_epochs=3
        )
        trainer.fit(module, loaders(clients(4), shuffle=federated is not None)[0], ckpt_path=resume)
        rows = torch.from_numpy(all_rows(federated)) if federated else torch.zeros(0)
        return torch.cat([rows.flatten(), *(weight.detach().flatten() for weight in module.parameters())])

    whole = fit()
    assert torch.equal(fit(tmp_path / "epoch=1.ckpt"), whole)
