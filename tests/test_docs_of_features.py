"""The module of docs/extras/feature-sharing.md learns moving means, shares them, and trains the same in a wave."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from documentation import ROOT, execute_in
from federations import silent_trainer
from torch import Tensor

from lightning_fed import FedAvgStrategy
from lightning_fed.data import DigitsDataModule

pytestmark = pytest.mark.integration

PAGE = ROOT / "docs/extras/feature-sharing.md"


@pytest.fixture(scope="module")
def names(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    return execute_in(tmp_path_factory.mktemp("features"), PAGE, "features")


def test_the_server_knows_what_classes_look_like(names: dict[str, Any]) -> None:
    module, data = names["module"], DigitsDataModule(num_clients=12)
    data.setup("validate")
    images, labels = (torch.cat(parts) for parts in zip(*data.val_dataloader()))
    features = module.model.layers[:3](images).detach()
    of_classes = torch.stack([features[labels == label].mean(dim=0) for label in range(10)])
    nearest = torch.cdist(module.mean, of_classes).argmin(dim=1)
    assert (nearest == torch.arange(10)).sum() >= 9 and (module.variance >= 0).all()
    assert names["trainer"].callback_metrics["val/acc"] > 0.7


def test_moving_means_are_the_known_ones(names: dict[str, Any]) -> None:
    """Two samples of class 0, one of class 1, none of the others, and a pace of 0.1."""
    module = names["FeatureSharingClassifier"](lr=0.1, num_classes=3, width=2)
    module.learn(torch.tensor([(1.0, 2.0), (3.0, 2.0), (0.0, 1.0)]), torch.tensor([0, 0, 1]))
    torch.testing.assert_close(module.mean, torch.tensor([(0.2, 0.2), (0.0, 0.1), (0.0, 0.0)]))
    torch.testing.assert_close(module.variance, torch.tensor([(0.424, 0.324), (0.0, 0.081), (0.0, 0.0)]))


def test_clients_train_the_same_alone_and_in_a_wave(names: dict[str, Any]) -> None:
    buffers: list[Tensor] = []
    for clients_per_step in (1, 12):
        torch.manual_seed(0)
        strategy = FedAvgStrategy(num_clients=12, clients_per_step=clients_per_step, seed=0)
        module = names["FeatureSharingClassifier"](lr=0.4)
        silent_trainer(strategy, max_epochs=1).fit(module, DigitsDataModule(num_clients=12))
        buffers.append(torch.cat([module.mean, module.variance]))
    torch.testing.assert_close(*buffers, rtol=0, atol=1e-5)
