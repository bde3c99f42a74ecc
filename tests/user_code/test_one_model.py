"""Under EControl all clients share one model, into which a step's write goes once."""

import warnings

import pytest
import torch
from federations import silent_trainer
from lightning.pytorch import LightningModule
from ranks import run_ranks
from torch.utils.data import DataLoader

from lightning_fed import EControlStrategy
from lightning_fed.compression import Identity
from lightning_fed.data import ClientLoaders


class Table(LightningModule):
    """It learns nothing, so only writes change its weights."""

    def __init__(self, max_norm=None):
        super().__init__()
        self.table = torch.nn.Embedding(4, 1, max_norm=max_norm, _weight=torch.full((4, 1), 8.0))

    def training_step(self, batch):
        return self.table(batch).sum()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.0)


class HalvesInStep(Table):
    def training_step(self, batch):
        self.table.weight.data.mul_(0.5)
        return super().training_step(batch)


class HalvesByHand(HalvesInStep):
    automatic_optimization = False

    def training_step(self, batch):
        self.manual_backward(super().training_step(batch))
        self.optimizers().step()


class HalvesBefore(Table):
    def on_train_batch_start(self, *_):
        self.table.weight.data = self.table.weight.data / 2


class HalvesAfter(Table):
    def on_train_batch_end(self, *_):
        self.table.weight.data.mul_(0.5)


def fitted(module, **settings):
    """Client i looks up entry i twice."""
    data = ClientLoaders([DataLoader(torch.tensor([client] * 2)) for client in range(3)])
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        silent_trainer(EControlStrategy(Identity()), max_epochs=1, **settings).fit(module, data)
    return module.table.weight.flatten().tolist(), any("weights differ" in str(each.message) for each in caught)


@pytest.mark.parametrize("kind", [HalvesInStep, HalvesByHand, HalvesBefore, HalvesAfter])
def test_a_write_counts_once_per_step(kind):
    assert fitted(kind()) == ([2.0] * 4, False)


def test_each_client_keeps_its_write_to_other_entries():
    assert fitted(Table(max_norm=1.0))[0] == pytest.approx([1, 1, 1, 8])


def on_two_ranks():
    return fitted(HalvesInStep(), devices=2), fitted(Table(max_norm=1.0), devices=2)[1]


@pytest.mark.integration
def test_ranks_warn_only_if_their_writes_differ():
    assert run_ranks(2, on_two_ranks)[0] == (([2.0] * 4, False), True)
