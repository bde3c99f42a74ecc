"""Restricts a loader with a custom sampler to each client's shard of the dataset."""

from __future__ import annotations

import math
import zlib
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from typing import Any

import numpy as np
import torch
from torch.utils.data import BatchSampler, DataLoader

from lightning_fed._lightning import isolate_rng, rank_zero_info, sized_len
from lightning_fed.federation.plan.loader import client_shards, iterates_like_torch
from lightning_fed.federation.plan.randomness import Stream, derive_seed, permutation, seed_generators
from lightning_fed.federation.plan.sources.loaders import (
    copy_sampler,
    is_map_style,
    is_partitioned,
    replaced,
    warn_of_new_workers,
)
from lightning_fed.federation.plan.sources.sizes import ENDLESS
from lightning_fed.federation.plan.sources.state import digest
from lightning_fed.module_state.generators import is_generator
from lightning_fed.module_state.shared_values import is_users

MAX_EMPTY_DRAWS = 100
MAX_WORKERS = 32  # with more clients than this, they load in the main process


class ShardSampler:
    """The first ``length`` draws of a sampler that fall into a shard; of a batch sampler, that part of each batch."""

    def __init__(self, sampler: Any, shard: np.ndarray, length: int, limit: int, client: int) -> None:
        self.unrestricted, self.shard, self.length, self.limit, self.client = sampler, shard, length, limit, client
        self.epoch = 0

    def set_epoch(self, epoch: int) -> None:
        """Remember the client's pass; the sampler may be shared with clients that are in another one."""
        self.epoch = epoch

    def __len__(self) -> int:
        return self.length

    def __iter__(self) -> Iterator[Any]:
        for sampler in (self.unrestricted, getattr(self.unrestricted, "sampler", None)):
            if set_epoch := getattr(sampler, "set_epoch", None):
                set_epoch(self.epoch)
        drawn: list[Any] = []
        failures = 0
        while len(drawn) < self.length:
            found = within(draw(self.unrestricted, finite_length(self.unrestricted) or self.limit), self.shard)
            drawn += found
            failures = 0 if found else failures + 1
            if failures == MAX_EMPTY_DRAWS:
                raise ValueError(
                    f"{type(self.unrestricted).__name__} draws no sample of client {self.client}. Change the "
                    "partition, or give each client a sampler with ClientLoaders."
                )
        yield from drawn[: self.length]


class CopiedShardSampler(ShardSampler):
    """Draws from the client's copy of a sampler with state, which gets what hooks have changed in the original."""

    def __init__(self, original: Any, dataset: Any, *shard: Any) -> None:
        super().__init__(copy_sampler(original, dataset), *shard)
        self._original, self._dataset = original, dataset
        self._known = self._digests()

    def _digests(self) -> dict[str, str]:
        """Generators stay the client's own."""
        attributes = getattr(self._original, "__dict__", {})
        return {name: digest(x) + checksum_of_numbers(x) for name, x in attributes.items() if not is_generator(x)}

    def __iter__(self) -> Iterator[Any]:
        known, self._known = self._known, self._digests()
        for name, _ in self._known.items() - known.items():
            if (value := vars(self._original)[name]) is not vars(self.unrestricted).get(name):
                vars(self.unrestricted)[name] = copy_sampler(value, self._dataset)
        yield from super().__iter__()


def checksum_of_numbers(value: Any) -> str:
    """Of all entries of a table, such as the samples' weights, of which a digest reads only some."""
    entries = [*value.values()] if isinstance(value, dict) else value
    with suppress(TypeError, ValueError, RuntimeError):  # it is ragged, or not on the host
        if isinstance(entries, (list, np.ndarray, torch.Tensor)) and not (array := np.asarray(entries)).dtype.hasobject:
            return str(zlib.crc32(array.tobytes()))
    return ""


def finite_length(sampler: Any) -> int | None:
    """The declared length, unless it stands for an endless sampler."""
    length = sized_len(sampler)
    return length if length is not None and length < ENDLESS else None


def draw(sampler: Any, limit: int) -> list[Any]:
    """One pass of a sampler, with Python integers as indices."""
    iterator = iter(sampler)
    drawn = [each.tolist() if hasattr(each, "tolist") else each for each in islice(iterator, limit)]
    if is_users(type(sampler).__module__) and finite_length(sampler) == limit and iterator is not sampler:
        with isolate_rng(include_cuda=False):  # it may count its passes, or reshuffle, after its last index
            next(iterator, None)
    return drawn


def within(drawn: list[Any], shard: np.ndarray) -> list[Any]:
    """The indices, or the non-empty parts of batches of indices, that belong to a shard."""
    own = set(shard.tolist())
    if not drawn or isinstance(drawn[0], int):
        return [index for index in drawn if index in own]
    return [part for batch in drawn if (part := [index for index in map(int, batch) if index in own])]


def index_sampler(loader: DataLoader[Any]) -> Any:
    """The sampler or batch sampler that chooses the indices."""
    if type(loader.batch_sampler) is BatchSampler:
        return loader.batch_sampler.sampler
    return loader.sampler if loader.batch_sampler is None else loader.batch_sampler


def can_split(loader: Any) -> bool:
    """Whether the dataset can be split at random without changing how minibatches are composed."""
    if not (is_map_style(loader) and iterates_like_torch(loader) and (size := sized_len(loader.dataset) or 0) > 1):
        return False
    sampler = index_sampler(loader)
    shards_itself = any(hasattr(sampler, name) for name in ("num_replicas", "world_size", "rank"))
    if sampler is loader.batch_sampler or shards_itself or not (length := finite_length(sampler)):
        return False
    drawn = draw(copy_sampler(sampler, loader.dataset), length)
    return all(isinstance(index, int) and 0 <= index < size for index in drawn)


class SplitLoader:
    """Makes a loader for each client, whose sampler draws only from the client's shard.

    Attributes:
        shards: the dataset's own partition, or an IID split.
        sizes: each client's number of samples, without those that the sampler leaves out.
    """

    def __init__(self, loader: DataLoader[Any], num_clients: int, seed: int) -> None:
        self.whole, self.sampler = loader, index_sampler(loader)
        size = len(loader.dataset)  # type: ignore[arg-type]
        self.limit = finite_length(self.sampler) or size
        probe = copy_sampler(self.sampler, loader.dataset)
        before = digest(probe)
        seed_generators(derive_seed(Stream.SPLIT, seed, 0), torch.device("cpu"))
        drawn = draw(probe, self.limit)
        if hasattr(probe, "set_epoch"):
            probe.set_epoch(1)
        again = draw(probe, self.limit)
        self.has_memory = digest(probe) != before
        self.state = before if self.has_memory else None
        if is_partitioned(loader):
            self.shards = client_shards(loader.dataset, num_clients, seed)
        else:
            rank_zero_info(
                f"The {size} training samples are split IID over {num_clients} clients, and "
                f"{type(self.sampler).__name__} draws from each client's shard."
            )
            order = permutation(size, Stream.SPLIT, seed).numpy()
            order = order[np.argsort(~np.isin(order, drawn), kind="stable")]  # it may draw from a subset only
            self.shards = [np.sort(order[client::num_clients]) for client in range(num_clients)]
        self.owned = self.shards  # a later pass may draw samples that these two left out
        draws_indices = all(isinstance(index, int) for index in drawn)
        if draws_indices and sorted(drawn) == sorted(again):
            support = np.unique(drawn)
            self.shards = [shard[np.isin(shard, support)] for shard in self.shards]
        self.sizes = [len(shard) for shard in self.shards]
        if draws_indices and sorted(drawn) != sorted(again):
            self.lengths = [math.ceil(len(drawn) * own / size) for own in self.sizes]
        else:
            self.lengths = [len(within(drawn, shard)) for shard in self.shards]
        if not iterates_like_torch(loader):
            self._check_sampler_is_used()

    def _check_sampler_is_used(self) -> None:
        empty: dict[str, Any] = {"sampler": [], "batch_sampler": None if self.whole.batch_sampler is None else []}
        if list(islice(replaced(self.whole, **empty, num_workers=0, timeout=0), 1)):
            raise ValueError(
                f"{type(self.whole).__name__} does not use its sampler, so it would ignore the dataset's "
                "client_indices. Pass one loader per client with ClientLoaders."
            )

    def loader(self, client: int) -> DataLoader[Any]:
        """The loader of one client, with its share of the workers."""
        loader, clients = self.whole, len(self.shards)
        shard = self.owned[client], self.lengths[client], self.limit, client
        own = ShardSampler(self.sampler, *shard)
        if self.has_memory:
            own = CopiedShardSampler(self.sampler, loader.dataset, *shard)
        parts: dict[str, Any] = {"batch_sampler" if self.sampler is loader.batch_sampler else "sampler": own}
        if type(loader.batch_sampler) is BatchSampler:
            parts["batch_sampler"] = BatchSampler(own, loader.batch_sampler.batch_size, loader.batch_sampler.drop_last)
        workers = math.ceil(loader.num_workers / clients) if clients <= MAX_WORKERS else 0
        timeout = loader.timeout if workers else 0
        if loader.persistent_workers:
            warn_of_new_workers()
        return replaced(loader, **parts, num_workers=workers, timeout=timeout, persistent_workers=False, generator=None)
