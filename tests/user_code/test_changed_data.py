"""Steps that change their minibatch, hooks that change the data, and the weights of logged values."""

import pytest
import torch
from federations import silent_trainer
from lightning.pytorch import LightningModule
from torch.testing import assert_close
from torch.utils.data import DataLoader, TensorDataset, default_collate

from lightning_fed import FedAvgStrategy
from lightning_fed.data import FederatedDataset

X = torch.randn(8, 3, generator=torch.Generator().manual_seed(0), dtype=torch.float64)


class Regression(LightningModule):
    """Each of its clients has all the data."""

    def __init__(self, clients):
        super().__init__()
        torch.manual_seed(0)
        self.net, self.data = torch.nn.Linear(3, 1).double(), TensorDataset(X.repeat(clients, 1))
        self.loader = DataLoader(FederatedDataset(self.data, torch.arange(8 * clients).view(clients, 8).tolist()), 4)

    def loss(self, x):
        return (self.net(x) - 1).square().mean()

    def training_step(self, batch, batch_idx):
        return self.loss(batch[0])

    def validation_step(self, batch, batch_idx):
        self.log("score", self.loss(batch[0]))

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.05)


def results(kind, strategy):
    module, trainer = kind(1 if strategy == "auto" else 2), silent_trainer(strategy, max_epochs=3, precision="64-true")
    trainer.fit(module, module.loader, DataLoader(TensorDataset(X), 4))
    return {name: value.double() for name, value in (module.state_dict() | trainer.callback_metrics).items()}


class ConsumesMinibatch(Regression):
    def validation_step(self, batch, batch_idx):
        self.log("score", self.loss(batch.pop().mul_(2)), batch_size=4)


class ReplacesTensors(Regression):
    def on_train_epoch_end(self):
        self.data.tensors = (self.data.tensors[0] / 2,)


class ReplacesCollation(Regression):
    def on_train_epoch_end(self):
        self.loader.collate_fn = lambda samples: [default_collate(samples)[0] / 2]


class LogsEmptyMinibatch(Regression):
    """As a mean over masked tokens does, if there are none."""

    def validation_step(self, batch, batch_idx):
        self.log("score", self.loss(batch[0]), batch_size=batch_idx)


class LogsAfterStep(Regression):
    def on_train_batch_end(self, outputs, batch, batch_idx):
        self.log("loss", outputs["loss"], on_step=False, on_epoch=True)


@pytest.mark.parametrize(
    ("kind", "options"),
    [
        (ConsumesMinibatch, {"evaluate": "clients"}),
        (ConsumesMinibatch, {"evaluate": "both"}),
        (ReplacesTensors, {}),
        (ReplacesCollation, {}),
        (LogsEmptyMinibatch, {}),
        (LogsAfterStep, {"clients_per_step": 2}),
    ],
)
def test_identical_clients_equal_plain_lightning(kind, options):
    plain, ours = results(kind, "auto"), results(kind, FedAvgStrategy(**options))
    assert_close({name: ours[name] for name in plain}, plain, rtol=1e-6, atol=0)
    assert_close(ours.get("score/clients_max", ours["score"]), ours["score"])


class GrowsMinibatches(Regression):
    def on_train_epoch_end(self):
        self.loader.batch_sampler.batch_size = 8


def test_a_batch_size_that_changes_within_the_loader_gets_a_warning():
    with pytest.warns(match="batch size has changed to 8, but clients keep 4"):
        results(GrowsMinibatches, FedAvgStrategy())
