"""A step may assign a new ``nn.Parameter``, as vector quantizers do for the moving average of their codebook."""

import pytest
import torch
from federations import silent_trainer
from lightning.pytorch import LightningModule
from ranks import run_ranks
from torch import nn
from torch.testing import assert_close
from torch.utils.data import DataLoader

from lightning_fed import EControlStrategy, FedAvgStrategy
from lightning_fed.data import ClientLoaders

DATA = torch.arange(8.0).view(2, 4)


class Quantizer(LightningModule):
    def __init__(self, period=1, size=1):
        super().__init__()
        self.weight, self.code = nn.Parameter(torch.ones(1)), nn.Parameter(torch.zeros(1))
        self.period, self.size = period, size

    def training_step(self, x, batch_idx):
        loss = (self.weight * x - self.code).square().mean()
        if batch_idx % self.period == 0:
            self.code = nn.Parameter((self.code + x).repeat(self.size)[: self.size] / 2)
        return loss

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters() if self.period == 1 else [self.weight], 0.01, weight_decay=0.1)


def by_hand(period, clients=2):
    state = Quantizer().state_dict()
    for _ in range(2):
        modules = [Quantizer(period) for _ in range(clients)]
        for module, data in zip(modules, DATA):
            module.load_state_dict(state)
            silent_trainer("auto", max_epochs=1).fit(module, DataLoader(data))
        state = {name: sum(each.state_dict()[name] for each in modules) / clients for name in state}
    return state


def fit(module, clients=2, epochs=2, resume=None, devices=1, **options):
    trainer = silent_trainer(FedAvgStrategy(**options), max_epochs=epochs, devices=devices)
    trainer.fit(module, ClientLoaders([DataLoader(each) for each in DATA[:clients]]), ckpt_path=resume)
    return module


@pytest.mark.parametrize("period", [1, 2])
@pytest.mark.parametrize(("clients", "per_step"), [(1, 1), (2, 1), (2, 2)])
def test_each_client_has_its_own(period, clients, per_step):
    assert_close(fit(Quantizer(period), clients, clients_per_step=per_step).state_dict(), by_hand(period, clients))


def test_resuming(tmp_path):
    fit(Quantizer(2), epochs=1).trainer.save_checkpoint(path := tmp_path / "first.ckpt")
    assert_close(fit(Quantizer(2), resume=path).state_dict(), by_hand(2))


def on_two_ranks():
    return fit(Quantizer(2), devices=2).state_dict()


@pytest.mark.integration
def test_two_ranks():
    assert_close(run_ranks(2, on_two_ranks), [by_hand(2)] * 2)


def test_another_shape_gets_a_warning_in_the_first_round():
    with pytest.warns(UserWarning, match=r"replaced the parameter Quantizer\.code"):
        fit(Quantizer(size=2), epochs=1)


def test_it_stays_in_its_optimizer_with_a_warning():
    with pytest.warns(UserWarning, match="stays in the optimizer"):
        assert fit(Quantizer()).code.requires_grad


def test_clients_of_one_model_assign_once_per_step():
    silent_trainer(EControlStrategy(), max_steps=1).fit(
        module := Quantizer(2), ClientLoaders([*map(DataLoader, DATA + 1)])
    )
    assert module.code.item() == (DATA[-1, 0] + 1) / 2
    assert module.weight.item() < 1


class FreezesByAssignment(Quantizer):
    def training_step(self, x, batch_idx):
        if self.global_step == 0:
            self.code = nn.Parameter(x + 1, requires_grad=False)
        return (self.weight * x - self.code).square().mean()


@pytest.mark.parametrize("clients", [1, 2])
def test_a_frozen_replacement_stays_frozen(clients):
    assert fit(FreezesByAssignment(), clients).code.item() == DATA[:clients, 0].mean() + 1


def test_an_epoch_hook_may_assign_an_optimized_parameter():
    class AssignsInHook(Quantizer):
        def on_train_epoch_end(self):
            self.code = nn.Parameter(self.code + 1)

    class WritesInHook(Quantizer):
        def on_train_epoch_end(self):
            self.code.data += 1

    assert_close(fit(AssignsInHook(), epochs=3).state_dict(), fit(WritesInHook(), epochs=3).state_dict())
