"""The modules and data of the runs in ``stored_runs.py``. Every release must be able to import this file."""

import numpy as np
import torch
from lightning.pytorch import LightningModule
from torch import nn
from torch.utils.data import DataLoader, IterableDataset, Subset, TensorDataset

import lightning_fed as fed
from lightning_fed.data import FederatedDataset


class Model(LightningModule):
    """``unusual`` adds frozen and tied parameters, and buffers of every kind."""

    def __init__(self, norm=True, unusual=False):
        super().__init__()
        self.first, self.second, self.last = nn.Linear(3, 3, bias=False), nn.Linear(3, 3), nn.Linear(3, 2)
        self.norm = nn.BatchNorm1d(3) if norm else nn.Identity()
        if unusual:
            self.second.weight = self.first.weight
            self.second.bias.requires_grad_(False)
            self.register_buffer("scale", torch.ones(2))
            self.register_buffer("mask", torch.ones(2, dtype=torch.bool))
            self.register_buffer("cache", torch.ones(5), persistent=False)

    def training_step(self, batch, batch_idx):
        logits = self.last(self.second(self.norm(self.first(batch[0])).tanh()))
        loss = nn.functional.cross_entropy(logits, batch[1])
        self.log("loss", loss, on_epoch=True)
        return loss

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.05, momentum=0.8)


class AdamModel(Model):
    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), lr=0.02, eps=1e-3)


class PlainSGDModel(Model):
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.05)


class ScheduledModel(Model):
    def configure_optimizers(self):
        optimizer = super().configure_optimizers()
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.95)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


class StatefulModel(Model):
    """Steps change a number, a tensor and a frozen teacher, of which each client has its own."""

    def __init__(self):
        super().__init__()
        self.steps, self.center, self.teacher = 0, torch.zeros(3), nn.Linear(3, 2).requires_grad_(False)

    def training_step(self, batch, batch_idx):
        self.steps += 1
        self.center = self.center.lerp(batch[0].mean(0), 1 / self.steps)
        self.teacher.weight.lerp_(self.last.weight.detach(), 0.2)
        pull = (self.last.weight - self.teacher.weight).square().sum()
        return super().training_step((batch[0] - self.center, batch[1]), batch_idx) + pull


class CountingModel(Model):
    """Each client has its own numbers in a dictionary."""

    def __init__(self):
        super().__init__()
        self.seen = {"steps": 0, "mean": 0.0}

    def training_step(self, batch, batch_idx):
        self.seen["steps"] += 1
        self.seen["mean"] += (batch[0].mean().item() - self.seen["mean"]) / self.seen["steps"]
        return super().training_step((batch[0] - self.seen["mean"], batch[1]), batch_idx)


class HeadFirstModel(Model):
    """Its head is not its last submodule."""

    def __init__(self):
        super().__init__(norm=False)
        self._modules["second"] = self._modules.pop("second")


def points(shuffle=False):
    """Four clients with three minibatches each."""
    x = torch.tensor(np.random.RandomState(3).normal(size=(72, 3)), dtype=torch.float32)
    dataset = FederatedDataset(TensorDataset(x, (x.sum(1) > 0).long()), np.split(np.arange(72), 4))
    return DataLoader(dataset, batch_size=6, shuffle=shuffle)


def unpartitioned():
    x = torch.arange(216.0).square().sin().view(72, 3)
    return DataLoader(TensorDataset(x, (x.sum(1) > 0).long()), batch_size=6, shuffle=True)


def loader_of(client):
    """Clients with two, three, two and five minibatches."""
    shard = np.split(np.arange(72), [12, 30, 42])[client]
    return DataLoader(Subset(unpartitioned().dataset, shard.tolist()), batch_size=6, shuffle=True)


def named_clients():
    shards = dict(zip(("c", "a", "d", "b"), np.split(np.arange(72), [12, 30, 42])))
    return DataLoader(FederatedDataset(unpartitioned().dataset, shards), batch_size=6, shuffle=True)


def two_unequal_clients():
    dataset = FederatedDataset(unpartitioned().dataset, np.split(np.arange(30), [12]))
    return DataLoader(dataset, batch_size=6)


def client_loaders():
    return fed.data.ClientLoaders([loader_of(client) for client in range(4)])


class Stream(IterableDataset):
    """Has neither a length nor a state, so resuming replays it."""

    def __iter__(self):
        return zip(*unpartitioned().dataset.tensors)


def images():
    return DataLoader(TensorDataset(torch.arange(128.0).sin().view(8, 1, 4, 4)), batch_size=4)
