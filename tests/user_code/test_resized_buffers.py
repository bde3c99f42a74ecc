"""An epoch hook may give a persistent buffer another shape, as memory banks do."""

from functools import partial

import pytest
import torch
from federations import silent_trainer
from module_zoo import FEATURES, Net
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from lightning_fed import FedAvgStrategy, GossipStrategy, UserLevelPrivacy, client_models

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
@pytest.mark.parametrize("strategy", [FedAvgStrategy, GossipStrategy])
def test_a_resized_buffer_that_steps_change_is_per_client(change, strategy, tmp_path):
    class Changes(MemoryBank):
        def on_train_batch_end(self, *_):
            self.bank = change(self.bank) if self.current_epoch else self.bank

    def unsaved():
        (module := Changes()).register_buffer("bank", module.bank, persistent=False)
        return module

    with pytest.warns(match="'bank' was registered, replaced or reshaped during the fit, so it is not averaged"):
        whole = fit(Changes, strategy, epochs=4)
        fit(Changes, strategy, epochs=2).trainer.save_checkpoint(path := tmp_path / "first.ckpt")
        resumed = fit(Changes, strategy, epochs=4, ckpt_path=path)
    torch.testing.assert_close(resumed.state_dict(), whole.state_dict(), rtol=0, atol=0)
    torch.testing.assert_close(fit(unsaved, strategy, epochs=4).net.state_dict(), whole.net.state_dict())


def test_privacy_rejects_that():
    class Changes(Net):
        def __init__(self):
            super().__init__()
            self.register_buffer("bank", torch.zeros(0))

        def on_train_start(self):
            self.bank = torch.zeros(2)

        def on_train_batch_end(self, *_):
            self.bank += 1

    with pytest.raises(ValueError, match=r"buffer 'bank' of Changes.*persistent=False"):
        fit(Changes, partial(FedAvgStrategy, privacy=UserLevelPrivacy(1.0, 1.0, 1e-5), weighting="uniform"))


@pytest.mark.parametrize(("strategy", "size"), [(FedAvgStrategy, 0), (GossipStrategy, 3)])
def test_resuming_is_exact_and_client_models_have_the_new_shape(strategy, size, tmp_path):
    def make():
        return MemoryBank(size)

    first = fit(make, strategy, epochs=1)
    first.trainer.save_checkpoint(path := tmp_path / "first.ckpt")
    assert torch.equal(client_models(path)[1]["bank"], first.bank)
    resumed, whole = (fit(make, strategy, ckpt_path=start) for start in (path, None))
    torch.testing.assert_close(resumed.state_dict(), whole.state_dict(), rtol=0, atol=0)
