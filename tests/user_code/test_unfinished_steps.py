"""Steps that undo a change after their forward pass, under strategies whose extra passes end at the head."""

import pytest
import torch
from federations import silent_trainer
from lightning.pytorch import LightningModule
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

from lightning_fed import FedEMStrategy, FedProtoStrategy, HeteroFLStrategy, client_models
from lightning_fed.callbacks import NeuralCollapseMonitor
from lightning_fed.data import ClientLoaders

INPUTS = torch.randn(6, 2, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
LOADER = DataLoader(TensorDataset(INPUTS, torch.arange(6) % 2), 2)


def shift_weights(net):
    net[0].bias.data.add_(0.25)
    return lambda: net[0].bias.data.sub_(0.25)


def add_hook(net):
    return net[1].register_forward_hook(lambda layer, inputs, output: 1.1 * output).remove


class Changes(LightningModule):
    def __init__(self, change, always_undoes):
        super().__init__()
        torch.manual_seed(0)
        self.net = nn.Sequential(nn.Linear(2, 4), nn.Tanh(), nn.Linear(4, 2)).double()
        self.change, self.always_undoes = change, always_undoes

    def forward(self, x):
        return self.net(x)

    def training_step(self, batch):
        undo = self.change(self.net)
        try:
            loss = cross_entropy(self(batch[0]), batch[1])
        finally:
            if self.always_undoes:
                undo()
        if not self.always_undoes:
            undo()
        return loss

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


@pytest.mark.parametrize("strategy", [FedProtoStrategy, FedEMStrategy, HeteroFLStrategy])
def test_shifted_weights_are_restored(strategy, tmp_path):
    found = []
    for always_undoes in (False, True):
        module, trainer = Changes(shift_weights, always_undoes), silent_trainer(strategy(), max_epochs=2)
        trainer.fit(module, ClientLoaders([LOADER] * 3))
        trainer.save_checkpoint(path := tmp_path / f"{always_undoes}.ckpt")
        found.append(client_models(path)[0] if strategy is FedProtoStrategy else module.state_dict())
    torch.testing.assert_close(*found, rtol=0, atol=1e-10)


def test_a_monitor_leaves_the_weights_alone():
    modules = [Changes(shift_weights, False) for _ in range(2)]
    for module, callbacks in zip(modules, ([], [NeuralCollapseMonitor(plots=False)])):
        silent_trainer("auto", max_epochs=2, callbacks=callbacks).fit(module, LOADER)
    torch.testing.assert_close(*(module.state_dict() for module in modules), rtol=0, atol=0)


@pytest.mark.parametrize("always_undoes", [False, True])
def test_hooks_that_add_up_get_a_warning(always_undoes, recwarn):
    silent_trainer(FedProtoStrategy(), max_epochs=1).fit(Changes(add_hook, always_undoes), ClientLoaders([LOADER] * 2))
    assert any("forward hooks that the step registers add up" in str(w.message) for w in recwarn) != always_undoes
