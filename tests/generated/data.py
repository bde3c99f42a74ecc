"""A program's loaders, written as a user would write them."""

import os

import numpy as np
import torch
from lightning.pytorch import LightningDataModule
from torch.utils.data import DataLoader, IterableDataset, TensorDataset, WeightedRandomSampler

from lightning_fed.data import ClientLoaders, FederatedDataset
from tests.generated import problem
from tests.generated.problem import BATCH


class Augmented(TensorDataset):
    def __getitem__(self, index):
        x, y = super().__getitem__(index)
        return x.roll(int(torch.randint(2, ()))), y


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

    def loader(self, samples):
        p, options = self.p, {"batch_size": self.batch_size, "drop_last": "drop_last" in self.p}
        if p.get("rewritten") == "workers":
            options["num_workers"] = 1
        if "stream" in p:
            return DataLoader(Stream(samples, "shuffle" in p), **options)
        if p.get("sampler") == "weighted":
            weights = torch.linspace(1, 2, len(samples))
            return DataLoader(samples, sampler=WeightedRandomSampler(weights, len(samples)), **options)
        generator = torch.Generator().manual_seed(3) if "sampler" in p else None
        return DataLoader(samples, shuffle="shuffle" in p, generator=generator, **options)

    def train_dataloader(self):
        p, (x, y), shards = self.p, problem.training_samples(self.p), problem.shards(self.p)
        dataset = Augmented if "augment" in p else TensorDataset
        if "only_client" in p:
            return self.loader(dataset(x[shards[p["only_client"]]], y[shards[p["only_client"]]]))
        if "sites" in p:
            return self.loader(dataset(x[shards[self.site]], y[shards[self.site]]))
        if p.get("data") == "loaders":
            return ClientLoaders([self.loader(dataset(x[shard], y[shard])) for shard in shards])
        return self.loader(dataset(x, y) if {"data", "stream"} & {*p} else FederatedDataset(dataset(x, y), shards))

    def val_dataloader(self):
        x, y = problem.validation_samples(self.p)
        if not self.validates_clients:
            loader = DataLoader(TensorDataset(x, y), batch_size=BATCH)
            other = DataLoader(TensorDataset(x[:5], y[:5]), batch_size=2)
            return [loader, other] if "second_validation_set" in self.p else loader
        parts = np.array_split(np.arange(len(x)), problem.num_clients(self.p))
        loaders = [DataLoader(TensorDataset(x[part], y[part]), batch_size=BATCH) for part in parts]
        return loaders[self.site] if "sites" in self.p else ClientLoaders(loaders)
