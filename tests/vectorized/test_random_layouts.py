"""Dropout draws in memory order, so a vectorized random function must keep the layout of its result."""

import pytest
import torch
from federations import silent_trainer
from lightning.pytorch import LightningModule
from torch.nn.functional import dropout
from torch.utils.data import DataLoader

from lightning_fed import FedAvgStrategy


class DropsTwice(LightningModule):
    def __init__(self):
        super().__init__()
        self.net = torch.nn.Linear(4, 5)

    def training_step(self, x, batch_idx):
        return dropout(dropout(self.net(x).permute(2, 0, 1))).sin().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


def weights(**options):
    torch.manual_seed(0)
    trainer = silent_trainer(FedAvgStrategy(num_clients=2, **options), max_epochs=1)
    trainer.fit(module := DropsTwice(), DataLoader(torch.randn(24, 2, 4), 3))
    return module.state_dict()


@pytest.mark.filterwarnings("error:.*one by one")
@pytest.mark.parametrize("compile_clients", [False, "trace"])
def test_repeated_dropout_of_a_transposed_tensor(compile_clients):
    torch.testing.assert_close(weights(clients_per_step=2, compile_clients=compile_clients), weights())
