"""An epoch hook may give a persistent buffer another shape, as memory banks do; a training step may not."""

import pytest
import torch
from federations import silent_trainer
from module_zoo import FEATURES, Net
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from lightning_fed import FedAvgStrategy, GossipStrategy

X = torch.randn(16, FEATURES, generator=torch.Generator().manual_seed(0))


class MemoryBank(Net):
    """Collects its inputs, and trains on those of earlier epochs too."""

    def __init__(self, size=0):
        super().__init__()
        self.inputs = []
        self.register_buffer("bank", torch.zeros(size, FEATURES))
        self.net.append(nn.BatchNorm1d(1))

    def training_step(self, batch, batch_idx):
        self.inputs.append(batch[0])
        return super().training_step(batch, batch_idx) + self.net[0](self.bank).square().sum() / 100

    def on_train_epoch_end(self):
        self.bank = torch.cat([self.bank, *self.inputs])
        self.inputs.clear()

    def on_load_checkpoint(self, checkpoint):
        self.bank = torch.empty_like(checkpoint["state_dict"]["bank"])


def fit(make, strategy, epochs=2, ckpt_path=None):
    torch.manual_seed(0)
    module, loader = make(), DataLoader(TensorDataset(X, X.sum(dim=1, keepdim=True)), 4)
    silent_trainer(strategy(num_clients=2), max_epochs=epochs).fit(module, loader, ckpt_path=ckpt_path)
    return module


@pytest.mark.parametrize("size", [0, 3])
@pytest.mark.parametrize("strategy", [FedAvgStrategy, GossipStrategy])
def test_an_epoch_hook_builds_a_memory_bank_of_all_clients(strategy, size):
    bank = fit(lambda: MemoryBank(size), strategy).state_dict()["bank"]
    expected = torch.cat([torch.zeros(size, FEATURES), X, X])
    assert torch.equal(bank.sort(dim=0).values, expected.sort(dim=0).values)


@pytest.mark.parametrize("change", [lambda bank: torch.cat([bank, X]), lambda bank: bank.add_(1)])
def test_a_step_that_changes_a_resized_buffer_is_rejected(change):
    class Changes(MemoryBank):
        def on_train_batch_end(self, *_):
            self.bank = change(self.bank)

    with pytest.raises(ValueError, match=r"buffer 'bank' of Changes.*persistent=False"):
        fit(Changes, FedAvgStrategy)
