"""A large frozen base model is not read after every step, yet a step that changes it is reported."""

import copy

import pytest
import torch
from federations import Classifier, clients, loaders, silent_trainer
from lightning.pytorch import LightningModule
from lightning.pytorch.callbacks import LambdaCallback
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.data import DataLoader

from lightning_fed import DFedSAMStrategy, FedAvgStrategy
from lightning_fed.data import ClientLoaders


class WithBase(Classifier):
    def __init__(self, write=None):
        super().__init__()
        self.base = nn.Parameter(torch.randn(1000, 100), requires_grad=False)
        self.write = write

    def training_step(self, batch, batch_idx):
        if self.write is not None and batch_idx == 1:
            self.write(self.base)
        return super().training_step(batch, batch_idx)


class LargeReads(TorchDispatchMode):
    count = 0

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        self.count += not function.is_view and any(torch.is_tensor(arg) and arg.nbytes > 300_000 for arg in args)
        return function(*args, **(kwargs or {}))


def fit(module, kind=FedAvgStrategy, steps=3, **settings):
    strategy = kind(num_clients=4, local_steps=steps, rounds_per_epoch=1)
    silent_trainer(strategy, max_epochs=2, **settings).fit(module, loaders(clients(4))[0])


@pytest.mark.parametrize("kind", [FedAvgStrategy, DFedSAMStrategy])
def test_reads_do_not_grow_with_the_number_of_steps(kind):
    def reads(steps):
        with LargeReads() as found:
            fit(WithBase(), kind, steps)
        return found.count

    assert reads(2) == reads(4) > 0


@pytest.mark.parametrize(
    "write",
    [lambda base: base[3, 7].add_(1), lambda base: base.data[3, 7].add_(1), lambda base: base.numpy()[3].fill(1)],
    ids=["in place", "data", "numpy"],
)
def test_a_write_by_a_step_is_reported(write):
    with pytest.raises(ValueError, match=r"'base'.*buffer"):
        fit(WithBase(write))
    assert "data" not in vars(torch.Tensor)


def test_a_callback_may_write_between_epochs():
    writes = LambdaCallback(on_train_epoch_end=lambda trainer, module: module.base.data[3, 7].add_(1))
    module = WithBase()
    module.base.zero_()
    fit(module, callbacks=[writes])
    assert module.base.sum() == 2


class WithAverage(LightningModule):
    """The average covers the frozen base too, where rounding changes it."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.net = nn.Sequential(nn.Linear(50, 50).requires_grad_(False), nn.Tanh(), nn.Linear(50, 1))
        self.average = copy.deepcopy(self.net).requires_grad_(False)

    def training_step(self, x):
        return (self.net(x) - self.average(x) - 1).square().mean()

    def on_train_batch_end(self, *_):
        for slow, fast in zip(self.average.parameters(), self.net.parameters()):
            slow.mul_(0.9).add_(0.1 * fast.detach())

    def configure_optimizers(self):
        return torch.optim.SGD(self.net[2].parameters(), 0.05)


@pytest.mark.parametrize("kind", [FedAvgStrategy, DFedSAMStrategy])
def test_a_moving_average_may_include_the_base_also_after_resuming(kind, tmp_path):
    loader = DataLoader(torch.randn(12, 50, generator=torch.Generator().manual_seed(0)), 4)

    def trained(num_clients, max_epochs=2, path=None):
        trainer = silent_trainer(kind() if num_clients else "auto", max_epochs=max_epochs)
        trainer.fit(WithAverage(), ClientLoaders([loader] * num_clients) if num_clients else loader, ckpt_path=path)
        return trainer

    trained(3, 1).save_checkpoint(tmp_path / "first.ckpt")
    expected = trained(0 if kind is FedAvgStrategy else 1).lightning_module.state_dict()
    for path in (None, tmp_path / "first.ckpt"):
        torch.testing.assert_close(trained(3, path=path).lightning_module.state_dict(), expected)
