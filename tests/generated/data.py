"""A program's loaders, written as a user would write them."""

import math
import os
import random
from functools import partial
from itertools import accumulate, chain

import numpy as np
import torch
from lightning.pytorch import LightningDataModule
from torch.utils.data import (
    DataLoader,
    DistributedSampler,
    IterableDataset,
    Sampler,
    SubsetRandomSampler,
    TensorDataset,
    WeightedRandomSampler,
    default_collate,
)

from lightning_fed.data import ClientLoaders, FederatedDataset
from tests.generated import problem
from tests.generated.forms import FORMS
from tests.generated.problem import BATCH


class Augmented(TensorDataset):
    def __getitem__(self, index):
        x, y = super().__getitem__(index)
        return x.roll(int(torch.randint(2, ()))), y


class Noisy(TensorDataset):
    def __init__(self, *tensors):
        super().__init__(*tensors)
        self.rng = np.random.default_rng(5)

    def __getitem__(self, index):
        x, y = super().__getitem__(index)
        return x.roll(int(self.rng.integers(2))), y


def collate_and_roll(samples):
    x, y = default_collate(samples)
    return [x.roll(random.randrange(2), dims=1), y]


class Rotating(Sampler):
    """Counts its passes, when each has ended."""

    def __init__(self, size):
        self.size, self.passes = size, 0

    def __len__(self):
        return self.size

    def __iter__(self):
        yield from np.roll(np.arange(self.size), 3 * self.passes).tolist()
        self.passes += 1


class Reshuffling(Sampler):
    """Shuffles the order of the previous pass in place."""

    def __init__(self, size):
        self.order = list(range(size))

    def __len__(self):
        return len(self.order)

    def __iter__(self):
        random.shuffle(self.order)
        return iter(self.order)


SAMPLERS = {
    "weighted": lambda size: WeightedRandomSampler(torch.linspace(1, 2, size), size),
    "subset": lambda size: SubsetRandomSampler(range(size)),
    "by_epoch": lambda size: DistributedSampler(range(size), num_replicas=1, rank=0),
    "rotating": Rotating,
    "reshuffling": Reshuffling,
}


class Stream(IterableDataset):
    def __init__(self, samples, shuffle):
        self.samples, self.shuffle = samples, shuffle

    def __iter__(self):
        size = len(self.samples)
        return (self.samples[index] for index in (torch.randperm(size).tolist() if self.shuffle else range(size)))


class Data(LightningDataModule):
    def __init__(self, p, batch_size, validates_clients):
        super().__init__()
        self.p, self.batch_size, self.validates_clients = p, batch_size, validates_clients
        self.site = int(os.environ.get("LOCAL_RANK", 0))

    def in_form(self, collate):
        store = getattr(FORMS.get(self.p.get("rewritten")), "store", None)
        return collate if store is None else lambda samples: store(collate(samples))

    def loader(self, samples, generator=None):
        p, options = self.p, {"batch_size": self.batch_size, "drop_last": "drop_last" in self.p}
        if p.get("curriculum") == "batch_size" and self.stage():
            options["batch_size"] //= 2
        if p.get("rewritten") == "workers":
            options["num_workers"] = 1
        options["collate_fn"] = self.in_form(collate_and_roll if p.get("augment") == "collate" else default_collate)
        if "stream" in p:
            return DataLoader(Stream(samples, "shuffle" in p), **options)
        if p.get("sampler") in SAMPLERS:
            return DataLoader(samples, sampler=SAMPLERS[p["sampler"]](len(samples)), **options)
        if "sampler" in p and generator is None:
            generator = torch.Generator().manual_seed(3)
        return DataLoader(samples, shuffle="shuffle" in p, generator=generator, **options)

    def stage(self):
        """How often an uninterrupted fit has reloaded the data."""
        epoch = self.trainer.current_epoch if self.trainer else 0
        return epoch // self.p.get("reload_dataloaders_every_n_epochs", math.inf)

    def samples(self):
        """With each client's sample numbers. A curriculum changes them in each stage."""
        p, (x, y), shards = self.p, problem.training_samples(self.p), problem.shards(self.p)
        if p.get("curriculum") == "labels":
            y = (y + int(self.stage())) % problem.CLASSES
        if p.get("curriculum") not in ("grows", "shrinks"):
            return x, y, shards
        stage = int(min(self.stage(), 2))
        fifths = 3 + stage if p["curriculum"] == "grows" else 5 - stage
        kept = [shard[: max(BATCH, len(shard) * fifths // 5)] for shard in shards]
        numbers, ends = [*chain(*kept)], accumulate(map(len, kept))
        return x[numbers], y[numbers], [list(range(end - len(shard), end)) for shard, end in zip(kept, ends)]

    def train_dataloader(self):
        p, (x, y, shards) = self.p, self.samples()
        dataset = {True: Augmented, "generator": Noisy}.get(p.get("augment"), TensorDataset)
        if "only_client" in p:
            return self.loader(dataset(x[shards[p["only_client"]]], y[shards[p["only_client"]]]))
        if "sites" in p:
            return self.loader(dataset(x[shards[self.site]], y[shards[self.site]]))
        if p.get("data") == "loaders":
            shared = torch.Generator().manual_seed(3) if p.get("sampler") == "shared_generator" else None
            return ClientLoaders([self.loader(dataset(x[shard], y[shard]), shared) for shard in shards])
        return self.loader(dataset(x, y) if {"data", "stream"} & {*p} else FederatedDataset(dataset(x, y), shards))

    def val_dataloader(self):
        x, y = problem.validation_samples(self.p)
        load = partial(DataLoader, collate_fn=self.in_form(default_collate))
        if not self.validates_clients:
            loader = load(TensorDataset(x, y), batch_size=BATCH)
            other = load(TensorDataset(x[:5], y[:5]), batch_size=2)
            return [loader, other] if "second_validation_set" in self.p else loader
        parts = np.array_split(np.arange(len(x)), problem.num_clients(self.p))
        loaders = [load(TensorDataset(x[part], y[part]), batch_size=BATCH) for part in parts]
        return loaders[self.site] if "sites" in self.p else ClientLoaders(loaders)
