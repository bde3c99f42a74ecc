"""HeteroFL's pooled BatchNorm statistics are those of all training data, whoever was sampled."""

from copy import deepcopy

import pytest
import torch
from federations import silent_trainer
from lightning.pytorch import LightningModule
from ranks import run_ranks
from torch import nn
from torch.utils.data import TensorDataset

from lightning_fed import HeteroFLStrategy
from lightning_fed.data import ClientLoaders

SIZES = [40, 70, 90]
Y = torch.arange(3).repeat_interleave(torch.tensor(SIZES))
X = torch.randn(200, 1, 3, 3, generator=torch.Generator().manual_seed(0)) + 2 * Y.view(-1, 1, 1, 1)


class Net(LightningModule):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.unused = nn.BatchNorm1d(2)
        self.net = nn.Sequential(nn.Conv2d(1, 4, 2), nn.BatchNorm2d(4, momentum=None), nn.ReLU(), nn.Flatten())
        self.net.extend([nn.Linear(16, 4), nn.BatchNorm1d(4, momentum=None), nn.ReLU(), nn.Linear(4, 3)])

    def training_step(self, batch, batch_idx):
        return nn.functional.cross_entropy(self.net(batch[0]), batch[1])

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)


class Differentiates(Net):
    """Takes the gradient of its inputs first, as adversarial training does."""

    def training_step(self, batch, batch_idx):
        mode = self.training
        with torch.enable_grad():
            x = batch[0].clone().requires_grad_()
            torch.autograd.grad(self.net.eval()(x).sum(), x)
        self.net.train(mode)
        return super().training_step(batch, batch_idx)


def trained(devices=1, kind=Net, pool_statistics=True):
    strategy = HeteroFLStrategy(num_clients=3, cohort_size=2, pool_statistics=pool_statistics)
    loaders = ClientLoaders([*map(TensorDataset, X.split(SIZES), Y.split(SIZES))], batch_size=32)
    silent_trainer(strategy, devices, max_epochs=2).fit(module := kind(), loaders)
    return module.net.eval()


def test_statistics_are_those_of_the_union():
    net = trained()
    central = deepcopy(net).train()  # the authors' pass, in one minibatch
    for index in 1, 5:
        central[index].reset_running_stats()
    central(X)
    for index in 1, 5:
        found = net[index].running_var, net[index].running_mean
        torch.testing.assert_close(found, torch.var_mean(net[:index](X).transpose(0, 1).flatten(1), dim=1))
        # In training mode the first layer divides by the biased variance of its 800 values.
        expected = central[index].running_var, central[index].running_mean
        torch.testing.assert_close(found, expected, rtol=2 / 800, atol=1 / 800)


@pytest.mark.parametrize("pool_statistics", [False, True])
def test_a_step_that_enables_gradients_has_the_same_statistics(pool_statistics):
    found, expected = (trained(1, kind, pool_statistics) for kind in (Differentiates, Net))
    torch.testing.assert_close(found.state_dict(), expected.state_dict(), rtol=0, atol=0)
    assert not any(buffer.requires_grad for buffer in found.buffers())


def outputs(devices):
    return trained(devices)(X).detach().numpy()


@pytest.mark.integration
def test_statistics_do_not_depend_on_the_ranks():
    torch.testing.assert_close(run_ranks(2, outputs, 2), [outputs(1)] * 2)
