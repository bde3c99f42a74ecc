"""Tensors that require a gradient without being parameters, and that the module trains by hand."""

import pytest
import torch
from clients_apart import Apart
from federations import silent_trainer
from lightning.pytorch import LightningModule
from lightning.pytorch.callbacks import LambdaCallback
from torch.utils.data import DataLoader

from lightning_fed import FedAvgStrategy
from lightning_fed.callbacks import SharpnessAware
from lightning_fed.data import ClientLoaders

DATA = torch.randn(2, 4, 2, generator=torch.Generator().manual_seed(0), dtype=torch.float64)


def zeros(*shape):
    return torch.zeros(shape, dtype=torch.float64, requires_grad=True)


class Perturbed(LightningModule):
    def __init__(self):
        super().__init__()
        self.weight, self.delta = torch.nn.Parameter(torch.ones(2, dtype=torch.float64)), zeros(2)

    def training_step(self, x, batch_idx):
        return (self.weight * (x + self.delta) - 1).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)

    def ascend(self):
        self.delta.data += 0.1 * self.delta.grad
        self.delta.grad.zero_()


class AfterEachStep(Perturbed):
    def on_train_batch_end(self, *_):
        self.ascend()


class InTheNextStep(Perturbed):
    def training_step(self, x, batch_idx):
        if self.delta.grad is not None:
            self.ascend()
        return super().training_step(x, batch_idx)


class Accumulates(Perturbed):
    def on_train_batch_end(self, outputs, batch, batch_idx):
        if batch_idx == 3:
            self.ascend()


class InABuffer(Accumulates):
    def __init__(self, persistent=False):
        super().__init__()
        self.register_buffer("delta", vars(self).pop("delta"), persistent)


class ResetsAScalar(AfterEachStep):
    def __init__(self):
        super().__init__()
        self.delta = zeros()

    def on_train_epoch_start(self):
        self.delta.data.zero_()


class AssignsAnew(Perturbed):
    def __init__(self):
        super().__init__()
        self.delta = None

    def training_step(self, x, batch_idx):
        self.delta = zeros(2) if self.delta is None else self.delta
        loss = super().training_step(x, batch_idx)
        (gradient,) = torch.autograd.grad(loss, self.delta, retain_graph=True)
        self.delta = (self.delta + 0.1 * gradient).detach().requires_grad_()
        return loss


MODULES = [AfterEachStep, InTheNextStep, Accumulates, InABuffer, ResetsAScalar, AssignsAnew]


def fit(module, strategy, data=None, ckpt_path=None, **options):
    data = data or ClientLoaders([DataLoader(each) for each in DATA])
    silent_trainer(strategy, max_epochs=2, **options).fit(module, data, ckpt_path=ckpt_path)
    return module.weight.detach()


@pytest.mark.parametrize("mode", ["sequential", "vectorized", "sam"])
@pytest.mark.parametrize("make", MODULES)
def test_each_client_trains_as_in_plain_lightning(make, mode):
    strategy = Apart(num_clients=2, clients_per_step=2 if mode == "vectorized" else 1)
    fit(make(), strategy, callbacks=[SharpnessAware(rho=1e-13)] * (mode == "sam"))
    alone = torch.stack([fit(make(), "auto", DataLoader(each)) for each in DATA])
    torch.testing.assert_close(strategy.bank.rows.matrix, alone, rtol=0, atol=1e-10)


@pytest.mark.parametrize("make", MODULES)
def test_resuming_within_a_round_is_exact(make, tmp_path):
    def save(trainer, *_):
        if trainer.global_step == 2:
            trainer.save_checkpoint(tmp_path / "middle.ckpt")

    whole = fit(make(), FedAvgStrategy(), callbacks=[LambdaCallback(on_train_batch_end=save)])
    assert torch.equal(fit(make(), FedAvgStrategy(), ckpt_path=tmp_path / "middle.ckpt"), whole)


def test_the_shared_gradient_of_an_averaged_buffer_gets_a_warning():
    with pytest.warns(UserWarning, match="'delta' requires a gradient, which the clients of a rank share"):
        fit(InABuffer(persistent=True), FedAvgStrategy(clients_per_step=2))


def test_an_epoch_hook_can_convert_a_stored_input_or_view():
    class Stores(Perturbed):
        def training_step(self, x, batch_idx):
            self.last = x.clone().requires_grad_()
            with torch.no_grad():
                self.first_weight = self.weight[:1]
            return super().training_step(self.last, batch_idx)

        def on_train_epoch_end(self):
            seen.append((self.last.numpy().tolist(), self.first_weight.numpy().shape))

    seen = []
    fit(Stores(), FedAvgStrategy())
    assert seen == [(DATA[0, -1:].tolist(), (1,))] * 2
