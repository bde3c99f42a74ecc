"""SAM while layers are frozen or unfrozen, against its equations."""

import pytest
import torch
from federations import silent_trainer
from lightning.pytorch import LightningModule
from torch.utils.data import DataLoader

from lightning_fed import FedAvgStrategy
from lightning_fed.callbacks import SharpnessAware
from lightning_fed.data import ClientLoaders

RHO, RATE, STEPS = 0.3, 0.1, 6


class Product(LightningModule):
    """The loss is ``(a b)^2 / 2``. One assignment unfreezes ``b``, which is first trained on minibatch 1."""

    def __init__(self, moment):
        super().__init__()
        self.a, self.b = (torch.nn.Parameter(torch.tensor(value).double(), value == 1) for value in (1.0, 2.0))
        self.moment, self.steps = moment, 0

    def unfreeze(self, moment, steps):
        if (self.moment, self.steps) == (moment, steps):
            self.b.requires_grad_(True)

    def on_train_batch_start(self, *_):
        self.unfreeze("hook", 1)

    def training_step(self, batch):
        self.unfreeze("before forward", 1)
        loss = (self.a * self.b).square() / 2
        self.unfreeze("after forward", 0)
        self.steps += 1
        return loss

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), RATE)


def equations(accumulate, steps=STEPS):
    w = torch.tensor([1.0, 2.0]).double()
    for step in range(steps // accumulate):
        shares = w.new_tensor([1, 1 if step else 1 - 1 / accumulate])
        g = shares * w.prod() * w.flip(0)
        worst = w + RHO * g / g.norm()
        w = w - RATE * shares * worst.prod() * worst.flip(0)
    return w.tolist()


@pytest.mark.parametrize("moment", ["hook", "before forward", "after forward"])
@pytest.mark.parametrize(("clients", "accumulate"), [(0, 1), (0, 2), (0, 3), (2, 1)])
def test_a_layer_is_trained_from_the_minibatch_that_finds_it_unfrozen(moment, clients, accumulate):
    module, loader = Product(moment), DataLoader(torch.zeros(STEPS))
    options = {"callbacks": [SharpnessAware(RHO)], "accumulate_grad_batches": accumulate, "max_epochs": 1}
    trainer = silent_trainer(FedAvgStrategy() if clients else "auto", **options)
    trainer.fit(module, ClientLoaders([loader] * clients) if clients else loader)
    assert [module.a.item(), module.b.item()] == pytest.approx(equations(accumulate), abs=1e-10)


@pytest.mark.parametrize("clients", [0, 2])
def test_a_layer_that_is_frozen_within_a_window_keeps_its_earlier_gradient(clients):
    class Freezes(Product):
        def on_train_batch_start(self, batch, batch_idx):
            self.b.requires_grad_(batch_idx == 0)

    module, loader = Freezes(None).requires_grad_(True), DataLoader(torch.zeros(2))
    options = {"callbacks": [SharpnessAware(RHO)], "accumulate_grad_batches": 2, "max_epochs": 1}
    trainer = silent_trainer(FedAvgStrategy() if clients else "auto", **options)
    trainer.fit(module, ClientLoaders([loader] * clients) if clients else loader)
    assert [module.a.item(), module.b.item()] == pytest.approx(equations(2, steps=2), abs=1e-10)
