"""A scheduler does not hide from sites that steps change the rate too."""

import warnings

import pytest
import torch
from elastic_ranks import ElasticRanks
from federations import silent_trainer
from lightning.pytorch import LightningModule
from torch.optim.lr_scheduler import ExponentialLR
from torch.utils.data import DataLoader

from lightning_fed import FedAvgStrategy


class Decays(LightningModule):
    def __init__(self, hook):
        super().__init__()
        self.hook, self.weight = hook, torch.nn.Parameter(torch.ones(1))

    def decay(self, hook):
        if hook == self.hook:
            self.trainer.optimizers[0].param_groups[0]["lr"] *= 0.9

    def training_step(self, x):
        self.decay("training_step")
        return (self.weight * x).sum()

    def on_train_batch_end(self, *_):
        self.decay("on_train_batch_end")

    def on_train_epoch_end(self):
        self.decay("on_train_epoch_end")

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), 0.1)
        return [optimizer], [{"scheduler": ExponentialLR(optimizer, 0.9), "interval": "step"}]

    def train_dataloader(self):
        return DataLoader(torch.ones(2 + 2 * self.global_rank, 1))


def warns(hook):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        silent_trainer(FedAvgStrategy(data="own", on_peer_loss="drop"), devices=2, max_epochs=2).fit(Decays(hook))
    return any("Steps set the learning rate" in str(each.message) for each in caught)


@pytest.mark.integration
@pytest.mark.parametrize("hook", ["training_step", "on_train_batch_end", "on_train_epoch_end"])
def test_unequal_sites_warn_unless_an_epoch_hook_changes_it(hook):
    with ElasticRanks(2, warns, hook) as ranks:
        assert ranks.results()[0] == (hook != "on_train_epoch_end")
