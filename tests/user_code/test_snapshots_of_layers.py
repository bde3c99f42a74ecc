"""Copies of layers that steps or batch hooks make or update."""

import copy
from collections import deque
from types import SimpleNamespace

import pytest
import torch
from clients_apart import Apart
from federations import silent_trainer
from lightning.pytorch import Callback, LightningModule
from torch import nn
from torch.optim.swa_utils import AveragedModel
from torch.utils.data import DataLoader

from lightning_fed import FedAvgStrategy
from lightning_fed.data import ClientLoaders

DATA = torch.randn(2, 4, 2, generator=torch.Generator().manual_seed(0), dtype=torch.float64)


class Student(LightningModule):
    def __init__(self, make, change=lambda module: None):
        super().__init__()
        torch.manual_seed(0)
        self.net, self.change = nn.Linear(2, 1).double(), change
        self.kept = make(self.net)

    def training_step(self, x):
        self.change(self)
        return (self.net(x) - (self.kept(x).detach() if callable(self.kept) else 0) - 1).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.net.parameters(), 0.1)


def fit(module, strategy, data=None, **options):
    silent_trainer(strategy, max_epochs=2, **options).fit(module, data or ClientLoaders([*map(DataLoader, DATA)]))
    return module


def set_up_once(module):
    module.kept = module.kept or [copy.deepcopy(module.net)]


@pytest.mark.parametrize(
    ("make", "change", "warns"),
    [
        (lambda net: deque(maxlen=2), lambda self: self.kept.append(copy.deepcopy(self.net)), True),
        (lambda net: None, lambda self: setattr(self, "kept", copy.deepcopy([*self.net.parameters()])), True),
        (lambda net: SimpleNamespace(), lambda self: setattr(self.kept, "net", copy.deepcopy(self.net)), True),
        (lambda net: None, set_up_once, False),
        (lambda net: None, lambda self: setattr(self, "kept", [self.net, *self.net.parameters()]), False),
        (lambda net: None, lambda self: setattr(self, "kept", copy.deepcopy(self.net.state_dict())), False),
    ],
    ids=["queue", "parameters", "object", "first step", "own layers", "tensors"],
)
def test_shared_snapshots_get_a_warning(make, change, warns, recwarn):
    fit(Student(make, change), FedAvgStrategy())
    assert any("put new layers or parameters into 'kept" in str(each.message) for each in recwarn) == warns


class UpdatesAverage(Callback):
    def on_train_batch_end(self, trainer, module, *_):
        module.kept.update_parameters(module.net)


class UpdatesByHand(Callback):
    def on_train_batch_end(self, trainer, module, *_):
        for average, weight in zip(module.kept.parameters(), module.net.parameters()):
            average.data.lerp_(weight.data, 0.5)


@pytest.mark.parametrize(
    ("make", "callback"),
    [
        (AveragedModel, UpdatesAverage),
        (lambda net: AveragedModel(net).requires_grad_(False), UpdatesAverage),
        (copy.deepcopy, UpdatesByHand),
    ],
    ids=["average", "frozen average", "copy"],
)
def test_a_callback_updates_each_clients_average(make, callback):
    fit(Student(make), strategy := Apart(num_clients=2), callbacks=[callback()])
    for row, data in zip(strategy.bank.rows.matrix, DATA):
        alone = fit(Student(make), "auto", DataLoader(data), callbacks=[callback()])
        torch.testing.assert_close(row[:3], nn.utils.parameters_to_vector(alone.net.parameters()), rtol=0, atol=1e-10)


def test_a_callback_that_saves_the_average_stores_no_dummy_weights(tmp_path):
    class Saves(Callback):
        def on_train_batch_end(self, trainer, module, *_):
            if trainer.global_step % 4 == 0:
                torch.save(module.kept.state_dict(), tmp_path / f"{trainer.global_step}.pt")

    fit(Student(AveragedModel), FedAvgStrategy(), callbacks=[Saves()])
    assert sorted(file.name for file in tmp_path.iterdir()) == ["4.pt", "8.pt"]
