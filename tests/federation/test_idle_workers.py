"""The workers of idle clients' loaders end, and no minibatch changes."""

import multiprocessing
import random

import lightning.pytorch as pl
import numpy as np
import pytest
import torch
from federations import silent_trainer
from torch.utils.data import DataLoader, Dataset, IterableDataset, WeightedRandomSampler

from lightning_fed import FedAvgStrategy
from lightning_fed.data import ClientLoaders
from lightning_fed.federation.plan.sources.source import Source

pytestmark = pytest.mark.integration


class Noisy(Dataset):
    def __init__(self, generator=None):
        self.generator = generator

    def __len__(self):
        return 7

    def __getitem__(self, index):
        return torch.tensor([index, torch.rand((), generator=self.generator), random.random(), np.random.rand()])


class Stream(IterableDataset):
    def __iter__(self):
        return map(Noisy().__getitem__, range(7))


LOADERS = {
    "persistent": lambda: DataLoader(Noisy(), shuffle=True, num_workers=2, persistent_workers=True),
    "loader's generator": lambda: DataLoader(Noisy(), shuffle=True, num_workers=1, generator=torch.Generator()),
    "dataset's generator": lambda: DataLoader(Noisy(torch.Generator()), shuffle=True, num_workers=1),
    "stream": lambda: DataLoader(Stream(), num_workers=1),
}


@pytest.mark.parametrize("kind", LOADERS)
def test_pauses_change_no_minibatch(kind):
    earlier, batches = {*multiprocessing.active_children()}, {True: [], False: []}
    for pauses, read in batches.items():
        source = Source(LOADERS[kind](), "the loader", (0, 0), pauses=pauses)
        for _ in range(3):
            read += [source.read()[0].tolist() for _ in range(3)]
            source.pause()
            assert ({*multiprocessing.active_children()} <= earlier) == pauses
    assert batches[True] == batches[False]


@pytest.mark.parametrize("dataset", [Noisy, Stream])
def test_workers_follow_the_cohort(dataset):
    earlier, counts = {*multiprocessing.active_children()}, {True: [], False: []}

    class Counting(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.value = torch.nn.Parameter(torch.zeros(()))

        def training_step(self, batch, batch_idx):
            counts[self.training].append(len({*multiprocessing.active_children()} - earlier))
            return self.value * batch.mean()

        validation_step = training_step

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.1)

    train = ClientLoaders([DataLoader(dataset(), num_workers=1) for _ in range(3)])
    val = ClientLoaders([DataLoader(dataset(), 7, num_workers=1, persistent_workers=True) for _ in range(3)])
    strategy = FedAvgStrategy(num_clients=3, cohort_size=1, local_steps=1, rounds_per_epoch=4, seed=0)
    silent_trainer(strategy, max_epochs=1).fit(Counting(), train, val)
    assert np.count_nonzero(strategy.federation.turns) > 1
    assert (max(counts[True]), max(counts[False])) == (1, 2)


class Counts(Dataset):
    """Each worker counts the samples that it has loaded."""

    count = 0

    def __len__(self):
        return 4

    def __getitem__(self, index):
        self.count += 1
        return torch.tensor([float(self.count)])


@pytest.mark.parametrize("is_persistent", [False, True])
@pytest.mark.parametrize(
    "make",
    [
        lambda **options: DataLoader(Counts(), **options),
        lambda **options: DataLoader(Counts(), batch_size=None, **options),
        lambda **options: DataLoader(Counts(), sampler=WeightedRandomSampler([1, 2, 3, 4], 4), **options),
        lambda **options: ClientLoaders([DataLoader(Counts(), **options) for _ in range(2)]),
    ],
    ids=["plain", "without batches", "custom sampler", "client loaders"],
)
def test_persistent_workers_keep_their_state_or_get_a_warning(make, is_persistent, recwarn):
    counts = []

    class Records(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.value = torch.nn.Parameter(torch.zeros(()))

        def training_step(self, batch, batch_idx):
            counts.append(batch.max().item())
            return self.value * batch.mean()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    trainer = silent_trainer(FedAvgStrategy(num_clients=2), max_epochs=2)
    trainer.fit(Records(), make(num_workers=1, persistent_workers=is_persistent))
    has_warned = any("persistent_workers=True has no effect" in str(each.message) for each in recwarn)
    assert has_warned == (is_persistent and max(counts) <= 4)
