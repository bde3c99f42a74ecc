"""A plain object with tensors that a training step creates belongs to the client of that step."""

import pytest
import torch
from clients_apart import assert_as_alone
from federations import silent_trainer
from module_zoo import FEATURES, Net
from torch.utils.data import DataLoader, TensorDataset

from lightning_fed import DFedSAMStrategy, FedAvgStrategy
from lightning_fed.federation.clients.plain_form import KIND, from_plain
from lightning_fed.federation.clients.values import is_data_object


class Average:
    def __init__(self, value):
        self.value, self.device, self.history = value, value.device, []

    def update(self, value):
        self.history.append(value)
        self.value = 0.5 * self.value + 0.5 * value / len(self.history)


class CreatesOnce(Net):
    average = None

    def track(self, loss):
        if self.average is None:
            self.average = Average(loss)
        self.average.update(loss)

    def training_step(self, batch, batch_idx):
        loss = super().training_step(batch, batch_idx)
        self.track(loss.detach())
        return loss / (1 + self.average.value)


class ReplacesInEachStep(CreatesOnce):
    def __init__(self):
        super().__init__()
        self.average = Average(torch.zeros(()))

    def track(self, loss):
        self.average = Average(0.5 * self.average.value + loss)


class UpdatesThenReplaces(ReplacesInEachStep):
    def track(self, loss):
        self.average.update(loss)
        if len(self.average.history) == 2:
            super().track(loss)


class SwitchesBetweenObjects(CreatesOnce):
    def __init__(self):
        super().__init__()
        self.averages = [Average(torch.zeros(())), Average(torch.ones(()))]

    def track(self, loss):
        self.average = self.averages[self.global_step % 2]
        self.average.update(loss)


MODULES = [CreatesOnce, ReplacesInEachStep, UpdatesThenReplaces, SwitchesBetweenObjects]


def fitted(make, strategy, max_epochs=2, ckpt_path=None):
    torch.manual_seed(0)
    module, x = make(), torch.randn(24, FEATURES)
    loader = DataLoader(TensorDataset(x, x.sum(dim=1, keepdim=True)), 4)
    silent_trainer(strategy, max_epochs=max_epochs).fit(module, loader, ckpt_path=ckpt_path)
    return module


@pytest.mark.parametrize("make", MODULES)
def test_each_client_has_its_own_object(make):
    assert_as_alone(make)
    plain = fitted(make, "auto").state_dict()
    torch.testing.assert_close(fitted(make, FedAvgStrategy(num_clients=1)).state_dict(), plain, rtol=0, atol=0)


@pytest.mark.parametrize("make", MODULES)
def test_resuming_is_exact(make, tmp_path):
    fitted(make, FedAvgStrategy(num_clients=2), max_epochs=1).trainer.save_checkpoint(tmp_path / "first.ckpt")
    resumed, whole = (fitted(make, FedAvgStrategy(num_clients=2), 2, path) for path in (tmp_path / "first.ckpt", None))
    torch.testing.assert_close(resumed.state_dict(), whole.state_dict(), rtol=0, atol=0)


def test_the_second_pass_of_sam_does_not_update_the_object():
    with_sam, without = (fitted(CreatesOnce, DFedSAMStrategy(num_clients=2, rho=rho)) for rho in (1e-12, 0))
    torch.testing.assert_close(with_sam.state_dict(), without.state_dict())
    assert len(with_sam.average.history) == 12  # of both clients


def test_an_object_with_a_cycle_or_a_layer_is_not_copied():
    average = Average(torch.zeros(()))
    assert is_data_object(average)
    for reference in (average, torch.nn.Identity()):
        average.history = [reference]
        assert not is_data_object(average)


class Finalized:
    def __del__(self):
        self.closed = True


@pytest.mark.parametrize("name", ["argparse.ArgumentParser", f"{__name__}.Finalized", "not_imported.Average"])
def test_a_checkpoint_can_only_name_plain_classes_of_the_program(name):
    with pytest.raises(ValueError, match=name):
        from_plain({KIND: "object", "of": {}, "class": name})
