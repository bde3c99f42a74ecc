"""Programs in which clients affect each other on purpose, and a small federation to run them in."""

import itertools
import os
import random
from pathlib import Path

import lightning.pytorch as pl
import numpy as np
import pytest
import torch
from federations import silent_trainer
from module_zoo import FEATURES, Net
from torch.utils.data import DataLoader, Dataset, TensorDataset

from lightning_fed import FedAvgStrategy
from lightning_fed.callbacks import IsolationCheck
from lightning_fed.data import FederatedDataset

CLIENTS, SAMPLES, BATCH = 3, 12, 4


def regression(clients=CLIENTS):
    x = torch.randn(clients * SAMPLES, FEATURES, generator=torch.Generator().manual_seed(1))
    return TensorDataset(x, x.sum(dim=1, keepdim=True))


def loader(dataset=None, **options):
    dataset = regression() if dataset is None else dataset
    shards = np.arange(len(dataset)).reshape(-1, SAMPLES)
    return DataLoader(FederatedDataset(dataset, shards), BATCH, shuffle=True, **options)


def checked(module, strategy=None, data=None, callbacks=(), check=None, resume=None, validation=None, **settings):
    """Fit one epoch with the check on the first and last client; returns the steps compared for each."""
    check = check or IsolationCheck(2, timeout=60)
    settings = {"max_epochs": 1, "callbacks": [*callbacks, check], **settings}
    trainer = silent_trainer(strategy or FedAvgStrategy(num_clients=CLIENTS), **settings)
    trainer.fit(module, loader() if data is None else data, validation, ckpt_path=resume)
    return check.compared


def report(*args, **kwargs):
    with pytest.raises(ValueError, match="does not train as if it were alone") as error:
        checked(*args, **kwargs)
    return str(error.value)


def named(message):
    return [line.removeprefix("  - ") for line in message.splitlines() if line.startswith("  - ")]


class Shifted(Net):
    """Trains on inputs plus `shift(inputs)`."""

    def training_step(self, batch, batch_idx):
        return super().training_step([batch[0] + self.shift(batch[0]), batch[1]], batch_idx)


RUNNING_MEAN = 0.0
STATISTICS = {"unused": 1, "mean": torch.zeros(FEATURES)}
STEPS = itertools.count()
NOISE = np.random.default_rng(0)


class Global(Shifted):
    def shift(self, x):
        global RUNNING_MEAN
        RUNNING_MEAN = 0.5 * RUNNING_MEAN + float(x.mean())
        return RUNNING_MEAN


def update_statistics(x):
    return STATISTICS["mean"].lerp_(x.mean(dim=0), 0.5)


class GlobalTensor(Shifted):
    def shift(self, x):
        return update_statistics(x)


class SlowAnnealing(Shifted):
    """The leak changes only the last digits of the weights."""

    def shift(self, x):
        return 1e-5 * next(STEPS)


class GlobalGenerator(Shifted):
    def shift(self, x):
        return NOISE.normal()


class Unseeded(Shifted):
    def shift(self, x):
        return np.random.default_rng().normal()


def closure():
    previous = 0.0

    class Closure(Shifted):
        def shift(self, x):
            nonlocal previous
            shift, previous = previous, float(x.mean())
            return shift

    return Closure()


class ClassAttribute(Shifted):
    calls = 0

    def shift(self, x):
        type(self).calls += 1
        return 1 / self.calls


class DefaultArgument(Shifted):
    def shift(self, x, history=[]):  # noqa: B006
        history.append(float(x.mean()))
        return history[-2:][0]


class Late(Shifted):
    """Reads the shared value only in its third step."""

    latest = 0.0

    def shift(self, x):
        shift, Late.latest = Late.latest, float(x.mean())
        return shift if self.global_step == 2 else 0.0


class TextFile(Shifted):
    def shift(self, x):
        path = Path("mean.txt")
        shift = float(path.read_text()) if path.exists() else 0.0
        path.write_text(str(float(x.mean())))
        return shift


class SavedTensor(Shifted):
    def shift(self, x):
        shift = torch.load("mean.pt") if os.path.exists("mean.pt") else 0.0
        torch.save(x.mean(dim=0), "mean.pt")
        return shift


class Centering(pl.Callback):
    """Subtracts a running mean from the gradients of all clients."""

    mean = 0.0

    def on_before_optimizer_step(self, trainer, module, optimizer):
        gradient = module.net[2].bias.grad
        self.mean = 0.5 * self.mean + 0.5 * float(gradient)
        gradient -= self.mean


class Augmented(Dataset):
    def __init__(self, noise=random.random):
        self.samples, self.noise = regression(), noise

    def __len__(self):
        return len(self.samples)

    def __getitem__(self, index):
        x, y = self.samples[index]
        return x + self.noise(), y


class Rescaling(pl.Callback):
    """Divides gradients by the number of optimizer steps of all clients."""

    def __init__(self):
        self.steps = 0

    def on_before_optimizer_step(self, trainer, module, optimizer):
        self.steps += 1
        for parameter in module.parameters():
            parameter.grad /= self.steps
