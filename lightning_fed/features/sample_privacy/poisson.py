"""Fills the planned joint steps with Poisson samples of the clients' datasets."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader, RandomSampler, SequentialSampler, Subset, default_collate

from lightning_fed._lightning import isolate_rng
from lightning_fed.data import FederatedDataset
from lightning_fed.features.sample_privacy.samples import Samples, has_only_tensors
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.plan.joint_batch import ClientBatch, JointBatch
from lightning_fed.federation.plan.loader import JointDataset, as_loaded, is_indexed, loading_of
from lightning_fed.federation.plan.randomness import Stream, derive_seed
from lightning_fed.federation.plan.secret import Secret
from lightning_fed.federation.plan.sources.client_sources import PlanLoader


@dataclass(slots=True)
class PoissonBatch(ClientBatch):
    """A part of the Poisson sample of an optimizer step. ``batch`` is for hooks and metrics, and gives no gradient.

    Attributes:
        size: of ``batch``. An empty one holds a placeholder, since few modules accept empty tensors.
        samples: all those of the optimizer step, in its last minibatch. No sum without noise thus outlives a minibatch.
    """

    size: int = 0
    samples: Samples | None = None


@dataclass
class ClientData:
    """A client's samples: their ``indices`` in a ``dataset``, and the probability that a step includes one.

    A round has ``per_round`` minibatches of about ``batch_size`` samples, and ``accumulate`` of them make a step.
    """

    dataset: JointDataset
    indices: np.ndarray
    rate: float
    batch_size: int
    accumulate: int
    per_round: int

    @property
    def expected_size(self) -> int:
        """Of a step's sample, rounded as in Opacus."""
        return max(int(len(self.indices) * self.rate), 1)


class PoissonDataset(JointDataset):
    """Loads a joint step with secret minibatches and secret augmentation, in this process or in a worker."""

    def __init__(self, clients: dict[int, ClientData], secret: Secret) -> None:
        self.__clients, self.__secret = clients, secret
        first = next(iter(clients.values())).dataset
        super().__init__(first.data_of_user, first.collate_of_user, secret.seed(Stream.DATA), 0)

    def __getitem__(self, plan: Any) -> Any:
        if not isinstance(plan, JointBatch):
            return super().__getitem__(plan)
        with isolate_rng(include_cuda=False):  # hooks must not go on from the seed of this rank's last client
            plan.parts, plan.stacked = [self.__sample(plan.round, part) for part in plan.parts], None
        return plan

    def __sample(self, round: int, part: ClientBatch) -> PoissonBatch:
        data = self.__clients[part.client]
        step, within = divmod(part.index, data.accumulate)
        key, data_seed = (round, part.client, step), self.__secret.seed(Stream.DATA)

        def load(indices: Any, *subkey: int) -> Any:
            seed = derive_seed(Stream.DATA, data_seed, *key, *subkey)
            return data.dataset.collated_with_seed(torch.tensor(indices, dtype=torch.int64), seed, round)

        chosen = data.indices[self.__secret.generator(Stream.SHUFFLE, *key).random(len(data.indices)) < data.rate]
        parts = min(data.accumulate, max(data.per_round - step * data.accumulate, within + 1))
        shown = np.array_split(chosen, parts)[within]
        batch = load(shown if len(shown) else data.indices[:1])
        if batch is None:
            raise ValueError(
                "collate_fn has returned None, but with sample_privacy a skipped step would reveal its samples. "
                "Remove the samples that cannot be loaded from the dataset."
            )
        loaded = PoissonBatch(part.client, part.index, part.steps_optimizer, part.is_last, 1.0, batch, len(shown))
        if part.steps_optimizer and (indices := chosen.tolist()):
            if only_stacks(data.dataset) and has_only_tensors(batch):
                loaded.samples = Samples(indices, rows=batch if parts == 1 else load(indices))
            else:
                loaded.samples = Samples(indices, [load([index], index) for index in indices])
        return loaded


def only_stacks(dataset: JointDataset) -> bool:
    """Whether a minibatch is loaded without any user code that sees several samples."""
    inner: Any = dataset.data_of_user
    while type(inner) in (Subset, FederatedDataset):
        inner = inner.dataset
    return dataset.collate_of_user is default_collate and not hasattr(inner, "__getitems__")


class LoadedPlan(PlanLoader):
    """Looks like the loader of clients with their own loaders, but yields the joint steps of another one."""

    loaded: DataLoader[Any]

    def __iter__(self) -> Iterator[JointBatch]:
        return iter(self.loaded)


def loader_problem(loader: Any) -> str:
    """Why Poisson sampling cannot replace a loader's own; empty if it can."""
    if is_indexed(loader) and type(loader.sampler) in (RandomSampler, SequentialSampler):
        return ""
    return (
        "sample_privacy draws its own Poisson samples, which rules out streams, combined loaders, custom samplers and "
        "batch samplers. Pass DataLoader(dataset, batch_size=...) over a map-style dataset."
    )


def hosted_loaders(data: Any, federation: Federation) -> dict[int, Any]:
    """The user's loader for each client that this rank may train."""
    if federation.sources is None:
        return dict.fromkeys(range(federation.num_clients), data)
    return {client: feed.source.loader for client, feed in federation.sources.feeds.items()}


def client_data(loaders: dict[int, Any], federation: Federation, per_pass: np.ndarray) -> dict[int, ClientData]:
    """The samples of these clients."""
    datasets = {id(each): JointDataset(each.dataset, each.collate_fn, 0, 0) for each in set(loaders.values())}
    found, work = {}, federation.sampler.work
    for client, loader in loaders.items():
        indices = federation.shards[client] if federation.sources is None else np.arange(len(loader.dataset))
        rate, per_round = 1 / int(per_pass[client]), work.batches_per_round(federation.sampler.sizes[client])
        found[client] = ClientData(datasets[id(loader)], indices, rate, loader.batch_size, work.accumulate, per_round)
    return found


def poisson_loader(data: Any, dataset: PoissonDataset, like: DataLoader[Any], federation: Federation) -> object:
    """The loader of joint steps, with the workers and pinning of the loader ``like``."""
    loader: DataLoader[Any] = DataLoader(
        dataset, batch_size=None, sampler=federation.sampler, collate_fn=as_loaded, **loading_of(like)
    )
    vars(loader)["batch_size"] = like.batch_size
    if federation.sources is None:
        return loader
    view = LoadedPlan(data, federation.sources, federation.sampler)
    view.loaded = loader
    return view
