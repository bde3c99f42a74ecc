"""Loaders of numbered samples, and a module that records which client trained on which."""

import itertools
import random
from collections import defaultdict

import lightning.pytorch as pl
import numpy as np
import torch
from federations import silent_trainer
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

from lightning_fed.data import ClientLoaders


class Numbers(IterableDataset):
    """``start, start + step, ...`` up to ``stop`` (None: endless), each with a random fraction."""

    def __init__(self, stop, start=0, step=1):
        self.start, self.stop, self.step = start, stop, step

    def __iter__(self):
        numbers = itertools.islice(itertools.count(), self.start, self.stop, self.step)
        if worker := get_worker_info():
            numbers = itertools.islice(numbers, worker.id, None, worker.num_workers)
        return (number + (torch.rand(()) + random.random() + np.random.random()) / 4 for number in numbers)


def stream(stop=19, start=0, step=1, **options):
    return DataLoader(Numbers(stop, start, step), batch_size=2, **options)


def table(stop=19, start=0):
    return list(torch.arange(float(start), stop))


def unequal_streams():
    return ClientLoaders(lambda client: stream(100 * client + (3, 4, 8)[client], 100 * client))


def loss_of(weight, batch):
    return (weight - torch.stack([batch.sin(), batch.cos()], dim=1)).square().mean()


class Recorder(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.tensor([0.5, -0.5]))

    def training_step(self, batch, batch_idx):
        batch = torch.cat([*batch.values()]) if isinstance(batch, dict) else batch
        seen = self.trainer.seen[self.trainer.strategy.fit.joint_step.local.part.client]
        seen.setdefault((self.trainer.strategy.round, self.trainer.strategy.joint_index), batch)
        return loss_of(self.weight, batch)

    def validation_step(self, batch, batch_idx):
        self.log("total", batch.floor().sum(), reduce_fx="sum", batch_size=len(batch))

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)


def fit(strategy, data, val=None, save=None, resume=None, callbacks=(), **settings):
    """The Trainer after a fit; with ``save``, a checkpoint is written there after every step."""
    saving = [ModelCheckpoint(save, "{step}", save_top_k=-1, every_n_train_steps=1)] if save else []
    settings = {"max_epochs": 2, "enable_checkpointing": bool(save), **settings}
    trainer = silent_trainer(strategy, callbacks=[*callbacks, *saving], **settings)
    trainer.seen = defaultdict(dict)
    trainer.fit(Recorder(), data, val, ckpt_path=resume)
    return trainer


def numbers(trainer):
    """The samples of each client, in training order."""
    return {client: torch.cat([*seen.values()]).long().tolist() for client, seen in trainer.seen.items()}


def weights(trainer):
    return trainer.lightning_module.weight.tolist()
