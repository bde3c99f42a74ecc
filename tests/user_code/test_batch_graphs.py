"""A minibatch with an autograd graph, as in physics-informed networks, trains like one without."""

import lightning.pytorch as pl
import pytest
import torch
from federations import silent_trainer
from torch.utils.data import DataLoader, TensorDataset

from lightning_fed import DFedSAMStrategy, FedAvgStrategy
from lightning_fed.callbacks import SharpnessAware


class Derivative(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.tensor(0.5))

    def training_step(self, batch, batch_idx):
        x = batch[0].clone().requires_grad_()
        (slope,) = torch.autograd.grad((self.weight * x).sin().sum(), x, create_graph=True)
        return (slope - x.cos()).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


class Hooked(Derivative):
    def on_after_backward(self):
        assert self.weight.grad is not None


class Manual(Derivative):
    def setup(self, stage):
        self.automatic_optimization = False

    def training_step(self, batch, batch_idx):
        self.optimizers().zero_grad()
        self.manual_backward(super().training_step(batch, batch_idx))
        self.optimizers().step()


def indexed(points):
    return DataLoader(range(len(points)), 2, collate_fn=lambda indices: [points[indices]])


def assert_graph_has_no_effect(kind, loader_of, trainer):
    plain, with_graph = kind(), kind()
    trainer().fit(plain, loader_of(torch.linspace(0, 1, 12)))
    trainer().fit(with_graph, loader_of(torch.linspace(0, 1, 12, requires_grad=True)))
    assert with_graph.weight.item() == plain.weight.item() != 0.5


def dfedsam():
    return silent_trainer(DFedSAMStrategy(num_clients=3), max_epochs=2)


@pytest.mark.parametrize("kind", [Derivative, Hooked, Manual])
def test_sam_in_a_federation(kind):
    assert_graph_has_no_effect(kind, indexed, dfedsam)


def test_sam_without_a_federation():
    def trainer():
        return silent_trainer("auto", max_epochs=2, accumulate_grad_batches=2, callbacks=[SharpnessAware(0.1)])

    assert_graph_has_no_effect(Derivative, indexed, trainer)


def test_clients_do_not_share_the_graph_of_a_tensor_dataset():
    def trainer():
        return silent_trainer(FedAvgStrategy(num_clients=3), max_epochs=2)

    assert_graph_has_no_effect(Derivative, lambda points: DataLoader(TensorDataset(points), 2), trainer)


def test_sam_does_not_reuse_what_a_hook_has_computed_from_the_weights():
    class Encodes(Hooked):
        def on_after_batch_transfer(self, batch, dataloader_idx):
            return [batch[0] * self.weight]

    with pytest.raises(RuntimeError, match="through the graph a second time"):
        dfedsam().fit(Encodes(), indexed(torch.linspace(0, 1, 12)))
