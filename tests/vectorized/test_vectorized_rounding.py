"""The check of the first vectorized step tells flipped ReLUs from clients that are mixed."""

import lightning.pytorch as pl
import pytest
import torch
from federations import silent_trainer
from torch._C._functorch import get_unwrapped, is_batchedtensor
from torch.utils.data import DataLoader
from vectorized_runs import falls_back

from lightning_fed import FedAvgStrategy


class AtTheKink(pl.LightningModule):
    """One of 10,000 ReLUs has the input 0. Flipping it changes the gradient by 1%, as in a ResNet-18."""

    def __init__(self, under_vmap):
        super().__init__()
        self.weight, self.under_vmap = torch.nn.Parameter(torch.linspace(0, 1, 10_000)), under_vmap

    def training_step(self, batch, batch_idx):
        return (self.under_vmap(self.weight) if is_batchedtensor(self.weight) else self.weight).relu().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.0)


def fit(under_vmap):
    strategy = FedAvgStrategy(num_clients=2, clients_per_step=2)
    silent_trainer(strategy, max_epochs=1).fit(AtTheKink(under_vmap), DataLoader(torch.zeros(8, 1)))
    return strategy


def test_a_relu_that_flips_in_every_step_is_accepted():
    assert fit(lambda weight: weight + 1e-9).fit.joint_step._vectorized._is_tried


def test_a_large_difference_that_rounding_may_explain_is_reported():
    with pytest.warns(UserWarning, match="differs by 4% from the sequential one"):
        fit(lambda weight: 1.04 * weight - 0.04 * weight.detach())


DEFECTS = {
    "another loss": lambda weight: weight + 0.001 * get_unwrapped(1 * weight).detach().mean(),
    "gradients for other clients": lambda weight: weight + 1e-9 * get_unwrapped(1 * weight).mean(),
    "a large difference": lambda weight: 1.2 * weight - 0.2 * weight.detach(),
}


@pytest.mark.parametrize("name", DEFECTS)
def test_what_rounding_cannot_explain_is_rejected(name):
    with falls_back("mixes the vectorized clients"):
        fit(DEFECTS[name])
