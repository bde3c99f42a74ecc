"""The module of docs/extras/adversarial-training.md finds and withstands adversarial examples, also when vectorized."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from documentation import ROOT, execute_in
from federations import silent_trainer
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from lightning_fed import FedAvgStrategy
from lightning_fed.data import DigitsDataModule
from lightning_fed.modules import ImageClassifier

pytestmark = pytest.mark.integration

PAGE = ROOT / "docs/extras/adversarial-training.md"


@pytest.fixture(scope="module")
def names(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    return execute_in(tmp_path_factory.mktemp("adversarial"), PAGE, "adversarial")


def accuracy_on_worst(module: Any, attack: Any) -> float:
    data = DigitsDataModule(num_clients=12)
    data.setup("validate")
    images, labels = (torch.cat(parts) for parts in zip(*data.val_dataloader()))
    assert images.min() == 0 and images.max() == 1  # as the page says
    module.eval()
    return float((module(attack(module, images, labels)).argmax(dim=1) == labels).float().mean())


def test_it_withstands_what_fools_a_plain_one(names: dict[str, Any]) -> None:
    torch.manual_seed(0)
    plain = ImageClassifier("mlp", lr=0.4)
    trainer = silent_trainer(FedAvgStrategy(num_clients=12, clients_per_step=12), max_epochs=10)
    trainer.fit(plain, DigitsDataModule(num_clients=12))
    attacked = names["AdversarialClassifier"]("mlp")
    attacked.load_state_dict(plain.state_dict())
    worst = names["AdversarialClassifier"].worst
    assert accuracy_on_worst(names["module"], worst) > accuracy_on_worst(attacked, worst) + 0.05


def test_the_worst_point_is_the_known_one(names: dict[str, Any]) -> None:
    """Logistic loss with weights (1, -2) at (0.5, 0.25), label +1, one step of 0.1."""
    network = nn.Linear(2, 2, bias=False)
    network.weight.data = torch.tensor([[0.0, 0.0], [1.0, -2.0]])
    module = names["AdversarialClassifier"](network, num_classes=2)
    module.steps, module.step = 1, 0.1
    x, label = torch.tensor([[0.5, 0.25]]), torch.tensor([1])
    torch.testing.assert_close(module.worst(x, label), torch.tensor([[0.4, 0.35]]))
    assert cross_entropy(module(module.worst(x, label)), label).item() == pytest.approx(0.854355, abs=1e-6)


def test_clients_train_the_same_alone_and_in_a_wave(names: dict[str, Any]) -> None:
    rows: list[Tensor] = []
    for clients_per_step in (1, 12):
        torch.manual_seed(0)
        strategy = FedAvgStrategy(num_clients=12, clients_per_step=clients_per_step, seed=0)
        data = DigitsDataModule(num_clients=12)
        silent_trainer(strategy, max_epochs=1).fit(names["AdversarialClassifier"]("mlp", lr=0.4), data)
        rows.append(strategy.bank.rows.matrix.clone())
    torch.testing.assert_close(*rows, rtol=0, atol=1e-5)
