"""A tiny federation that the GPU tests train on several devices and compare."""

from functools import cache

import lightning.pytorch as pl
import pytest
import torch
from federations import samples, silent_trainer, small_network
from lightning.pytorch.strategies import StrategyRegistry
from lora_networks import with_lora
from marks import slow_except
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader

from lightning_fed import PersonalizedStrategy
from lightning_fed.strategies import PRESETS, SHORT_NAMES

STRATEGIES = [name for name in SHORT_NAMES if name not in PRESETS]  # presets only set options of these
ONE_PER_FAMILY = (
    *("fedavg", "fedlama", "scaffold", "ditto", "fedetf", "fedex-lora", "ifca", "heterofl", "fedgen", "fedbuff"),
    *("gossip", "ad-psgd", "dfedsam", "modest", "econtrol", "choco", "diff2"),
)
# For a feature of the engine in which algorithms take no part: CI runs one per family, and `make test-slow` the rest.
BY_FAMILY = slow_except(STRATEGIES, *ONE_PER_FAMILY)
# The same for a test that trains them all in one set of processes.
FAMILIES_OR_ALL = pytest.mark.parametrize(
    "names", [pytest.param(ONE_PER_FAMILY, id="families"), pytest.param(STRATEGIES, id="all", marks=pytest.mark.slow)]
)
# Replaces defaults that are too large for four clients with two minibatches each.
SMALL = {
    "diloco": {"local_steps": 2},
    "ferret": {"num_bases": 8},
    "modest": {"sample_size": 3},
    "fedbuff": {"buffer_size": 2},
    "fedcompass": {"min_steps": 1, "max_steps": 2},
}


def strategy(name, **options):
    """A registered federated strategy with four clients; other names, such as "auto", are left to Lightning."""
    if name not in STRATEGIES:
        return name
    entry = StrategyRegistry[name]
    if issubclass(entry["strategy"], PersonalizedStrategy):  # the validation data is common to all clients
        options = {"evaluate": "clients", **options}
    return with_lora(entry["strategy"](**{"num_clients": 4, **entry["init_params"], **SMALL.get(name, {}), **options}))


class Net(pl.LightningModule):
    """Draws no random numbers, because CPU and CUDA generators differ."""

    def __init__(self, norm=True, optimizer=torch.optim.SGD):
        super().__init__()
        self.net, self.make_optimizer = small_network(norm, dropout=0.0), optimizer
        self.net[0].bias = None  # before BatchNorm its gradient is rounding noise, which Adam would amplify

    def forward(self, features):
        return self.net(features)

    def training_step(self, batch, batch_idx):
        loss = cross_entropy(self(batch[0]), batch[1])
        self.log("train/loss", loss, on_step=False, on_epoch=True)
        return loss

    def validation_step(self, batch, batch_idx):
        self.log("val/loss", cross_entropy(self(batch[0]), batch[1]))

    def configure_optimizers(self):
        return self.make_optimizer(self.parameters(), lr=0.05)


class SaveAfter(pl.Callback):
    """Saves after a number of batches; the default is in the middle of the second round."""

    def __init__(self, path, batches=3):
        self.path, self.remaining = path, batches

    def on_train_batch_end(self, trainer, *_):
        self.remaining -= 1
        if self.remaining == 0:
            trainer.save_checkpoint(self.path)


def training_loader():
    return DataLoader(samples(32), 4)


def validation_loader():
    return DataLoader(samples(8, seed=1), 8)


def fit(strategy, accelerator="gpu", module=Net, resume=None, data=None, **settings):
    """Two epochs of ``module()``; returns the Trainer."""
    pl.seed_everything(0, verbose=False)
    trainer = silent_trainer(strategy, accelerator=accelerator, **{"max_epochs": 2, **settings})
    trainer.fit(module(), *data or (training_loader(), validation_loader()), ckpt_path=resume)
    return trainer


@cache
def cpu_reference(name):
    """The Trainer of a strategy's plain fit on the CPU, which tests share and must not change."""
    return fit(strategy(name), "cpu")


def result(trainer):
    """The final model and the logged values."""
    state = trainer.lightning_module.state_dict()
    model = {name: value for name, value in state.items() if torch.is_tensor(value)}
    assert all(value.device.type == "cpu" and value.isfinite().all() for value in model.values())
    logged = trainer.callback_metrics.items()
    return model | {name: value.cpu() for name, value in logged if "second" not in name and "time" not in name}


def assert_same(trainer, expected, tolerance=1e-4):
    torch.testing.assert_close(result(trainer), result(expected), rtol=tolerance, atol=tolerance, equal_nan=True)


def public_subclasses(package, base):
    """By name, so that a test parametrized over them covers new classes."""
    exported = {name: getattr(package, name) for name in package.__all__}
    return {
        name: kind
        for name, kind in exported.items()
        if isinstance(kind, type) and issubclass(kind, base) and kind is not base
    }
