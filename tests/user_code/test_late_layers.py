"""Layers that ``configure_optimizers`` creates or unfreezes are federated like the others."""

import pytest
import torch
from federations import silent_trainer
from lightning.pytorch import LightningModule
from module_zoo import FEATURES
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from lightning_fed import DFedSAMStrategy, EControlStrategy, FedAvgStrategy


class Regression(LightningModule):
    def __init__(self, head):
        super().__init__()
        self.body = nn.Linear(FEATURES, 3)
        self.head = None if head == "created" else self.make_head().requires_grad_(head != "unfrozen")

    def make_head(self):
        torch.manual_seed(1)
        return nn.Sequential(nn.BatchNorm1d(3), nn.Linear(3, 1))

    def training_step(self, batch, batch_idx):
        return (self.head(self.body(batch[0])) - batch[1]).square().mean()

    def configure_optimizers(self):
        steps = self.trainer.estimated_stepping_batches  # sets up the data before the head exists
        self.head = (self.head or self.make_head()).requires_grad_()
        return torch.optim.SGD(self.parameters(), lr=0.1 / steps)


@pytest.mark.parametrize("strategy", [FedAvgStrategy, DFedSAMStrategy, EControlStrategy])
def test_a_late_head_trains_like_one_from_the_constructor(strategy):
    states = {}
    for head in ("constructed", "created", "unfrozen"):
        torch.manual_seed(0)
        x, module = torch.randn(24, FEATURES), Regression(head)
        silent_trainer(strategy(num_clients=2), max_epochs=2).fit(module, DataLoader(TensorDataset(x, x[:, :1]), 4))
        states[head] = module.state_dict()
        torch.testing.assert_close(states[head], states["constructed"], rtol=0, atol=0)
