"""Layers that ``configure_optimizers`` or a later hook creates or unfreezes are federated like the others."""

from functools import partial

import pytest
import torch
from federations import silent_trainer
from lightning.pytorch import LightningModule
from lightning.pytorch.callbacks import LambdaCallback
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


def test_the_server_does_not_decay_a_layer_for_the_rounds_in_which_it_was_frozen():
    class Unfreezing(Regression):
        def on_train_epoch_start(self):
            self.head.requires_grad_(self.current_epoch >= 2)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.0)

    x, module = torch.randn(8, FEATURES), Unfreezing("unfrozen")
    body, head = module.body.weight.clone(), module.head[1].weight.clone()
    strategy = FedAvgStrategy(num_clients=2, server_optimizer=partial(torch.optim.SGD, lr=1.0, weight_decay=0.5))
    silent_trainer(strategy, max_epochs=3).fit(module, DataLoader(TensorDataset(x, x[:, :1]), 4))
    torch.testing.assert_close([module.body.weight, module.head[1].weight], [body / 8, head / 2])


class Rebuilding(Regression):
    """Loading creates its frozen layer anew, with ``requires_grad=True``."""

    def on_load_checkpoint(self, checkpoint):
        self.head = self.make_head()

    def configure_optimizers(self):
        return torch.optim.SGD(self.body.parameters(), lr=0.1)


@pytest.mark.parametrize("kind", [Regression, Rebuilding])
def test_a_fit_resumes_with_the_trained_layers_of_its_checkpoint(kind, tmp_path):
    x, states = torch.randn(24, FEATURES), []
    for path in (None, tmp_path / "0.ckpt"):
        saves = LambdaCallback(on_train_epoch_end=lambda t, _: t.save_checkpoint(tmp_path / f"{t.current_epoch}.ckpt"))
        trainer = silent_trainer(FedAvgStrategy(num_clients=2), max_epochs=2, callbacks=[] if path else [saves])
        trainer.fit(module := kind("unfrozen"), DataLoader(TensorDataset(x, x[:, :1]), 4), ckpt_path=path)
        states.append(module.state_dict())
    torch.testing.assert_close(*states, rtol=0, atol=0)
