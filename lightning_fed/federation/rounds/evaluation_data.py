"""Divides validation and test data among the ranks."""

from __future__ import annotations

import warnings
from collections import deque
from collections.abc import Iterator, Sequence
from functools import cached_property
from itertools import accumulate, islice
from typing import Any

import torch
from torch.utils.data import DataLoader, DistributedSampler, SequentialSampler

from lightning_fed._lightning import isolate_rng, rank_zero_warn
from lightning_fed.data.client_loaders import ClientLoaders, minibatches
from lightning_fed.data.federated_dataset import FederatedDataset
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.plan.loader import JointDataset, iterates_like_torch, loading_of
from lightning_fed.federation.plan.participation import FullParticipation
from lightning_fed.federation.plan.randomness import Stream, derive_seed, seed_generators
from lightning_fed.federation.plan.sources.loaders import (
    CPU,
    Strided,
    end_persistent_workers,
    independent,
    is_map_style,
    length_of,
    replaced,
)
from lightning_fed.federation.plan.sources.state import digest


class HostedLoaders:
    """The evaluation minibatches of a rank's clients, one client after another.

    Args:
        data: of all clients.
        clients: the client of each of its loaders; held-out clients have numbers from N on.
        federation: whose clients.
        whole: the loader that ``data`` was split from, if any.

    Attributes:
        owners: the client of each minibatch that was yielded and awaits its step.
        lengths: the minibatches of each client of any rank that has some; None if unknown.
        is_repeated: this rank reads what rank 0 does, because there are fewer clients than ranks.

    Raises:
        ValueError: if no client has data.
    """

    def __init__(self, data: ClientLoaders, clients: Sequence[int], federation: Federation, whole: Any = None) -> None:
        self.data, self._whole, self._seed = data, whole, federation.seed
        self._direct: JointDataset | None = None
        is_in_process = whole is not None and whole.batch_size and not (whole.num_workers or whole.pin_memory)
        if is_in_process and type(dataset := data.loader(0).dataset) is FederatedDataset:
            self._direct = JointDataset(dataset, whole.collate_fn, self._seed, 0)
        self._places = {client: place for place, client in enumerate(clients)}
        self._keeps_workers = isinstance(federation.participation, FullParticipation)
        self.owners: deque[int] = deque()
        self.is_repeated = False
        opened = {client: self.open(client) for client in self._hosted(sorted(clients), federation)}
        mine = [(client, length) for client, loader in opened.items() if (length := length_of(loader)) != 0]
        of_ranks = federation.ranks.site.gather_plain(mine)
        self.lengths = {client: length for of_rank in of_ranks for client, length in of_rank}
        share = self._share([client for client, _ in mine], of_ranks, federation)
        self.loaders = {client: opened[client] if client in opened else self.open(client) for client in share}

    def _hosted(self, clients: list[int], federation: Federation) -> list[int]:
        held_out, exchange = [each for each in self._places if each >= federation.num_clients], federation.exchange
        hosted = {*exchange.clients, *held_out[exchange.host :: federation.layout.num_hosts]}
        return [client for client in clients if client in hosted]

    def _share(self, mine: list[int], of_ranks: list[Any], federation: Federation) -> list[int]:
        """The clients whose data this rank reads."""
        if not self.lengths:
            raise ValueError("No client has evaluation samples. Add data, or increase client_eval_split.")
        is_movable = federation.policy.evaluate == "consensus" and not callable(self.data.clients)
        if not (is_movable and len(of_ranks) > 1 and (self._whole is not None or not all(of_ranks))):
            return mine
        # Every rank has the global model, and needs samples to synchronize metrics that keep them in lists.
        ranks, everyone = federation.ranks, sorted(self.lengths)
        self.is_repeated = len(everyone) < ranks.world_size and ranks.global_rank > 0
        return everyone if len(everyone) < ranks.world_size else everyone[ranks.global_rank :: ranks.world_size]

    @cached_property
    def dataset(self) -> Any:
        """For hooks: that of the user's loader, or a stand-in for those of all listed clients."""
        from lightning_fed.data.each_client import EachSized

        if self._whole is not None or callable(self.data.clients):
            return getattr(self._whole, "dataset", None)
        clients = sorted(self.lengths)
        loaders = [self.loaders[client] if client in self.loaders else self.open(client) for client in clients]
        datasets = {id(each.dataset): each.dataset for each in loaders if has_plain_order(each)}
        return EachSized(datasets.values()) if loaders and len(datasets) == len(loaders) else None

    def __getattr__(self, name: str) -> Any:
        """Hooks find this in ``trainer.val_dataloaders``, and may read the ``batch_size`` of the user's loader."""
        if name.startswith("_") or self._whole is None:
            raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")
        return getattr(self._whole, name)

    def open(self, client: int) -> Any:
        """The loader of a client of any rank."""
        with isolate_rng(include_cuda=False):
            seed_generators(derive_seed(Stream.SPLIT, self._seed, client, 0), CPU)  # as for training
            return self.data.loader(self._places[client], optional=True)

    def warn_of_limit(self, option: str, limit: float) -> None:
        """Lightning counts a limit of batches over all clients of a rank, so it may end before the later ones."""
        lengths = [self.lengths[client] or limit for client in self.loaders]
        batches = limit if isinstance(limit, int) else int(limit * sum(lengths))
        if left_out := sum(start >= batches for start in accumulate(lengths[:-1])):
            warnings.warn(
                f"{option}={limit} counts the minibatches of a rank's clients in sequence, so the metrics can omit the "
                f"last {left_out} of its {len(lengths)} clients. Remove it, and shorten each client's data instead.",
                stacklevel=1,
            )

    def minibatches_of(self, client: int) -> Iterator[Any]:
        """One pass over the data of a client of any rank."""
        loader = self.loaders[client] if client in self.loaders else self.open(client)
        if self._direct is not None:  # starting a DataLoader costs more than reading a small client's samples
            torch.empty((), dtype=torch.int64).random_()  # as a DataLoader does, so that steps draw the same numbers
            yield from map(self._direct.collated, map(torch.tensor, loader.batch_sampler))
            return
        try:
            yield from islice(minibatches(loader), self.lengths[client])
        finally:
            if not self._keeps_workers:
                end_persistent_workers(loader)

    def __iter__(self) -> Iterator[Any]:
        self.owners.clear()
        joined, parts = None, [*self.loaders.values()]
        if parts and self._whole is not None and self._whole.num_workers and self._whole.batch_size:
            batches = [batch for part in parts for batch in part.batch_sampler]
            joined = iter(replaced(parts[0], batch_sampler=batches))  # starts workers once
        for client in self.loaders:
            for batch in self.minibatches_of(client) if joined is None else islice(joined, self.lengths[client]):
                self.owners.append(client)
                yield batch

    def __len__(self) -> int:
        if None in self.lengths.values():  # Lightning needs a length on all ranks or on none
            raise TypeError("a client's loader has no length")
        # With a length of 0, a rank would skip the epoch's collective calls. Its loader ends early instead.
        return sum(self.lengths[client] for client in self.loaders or self.lengths)


def has_plain_order(loader: Any) -> bool:
    """Whether a loader can be rebuilt around another sampler without changing what it yields."""
    if not isinstance(loader, DataLoader) or not iterates_like_torch(loader) or loader.batch_size is None:
        return False
    if isinstance(loader.sampler, SequentialSampler) and len(loader.sampler) != len(loader.dataset):  # type: ignore[arg-type]
        return False
    return type(loader.sampler) in (SequentialSampler, DistributedSampler)


class UnpaddedSampler(DistributedSampler[int]):
    """Repeats no sample, which would change metrics. Hooks written for DDP find the attributes that they expect."""

    def __iter__(self) -> Iterator[int]:
        return iter(range(self.rank, len(self.dataset), self.num_replicas))  # type: ignore[arg-type]

    def __len__(self) -> int:
        return len(range(self.rank, len(self.dataset), self.num_replicas))  # type: ignore[arg-type]


def shard_for_evaluation(loader: DataLoader[Any], num_ranks: int, rank: int, evaluate: str) -> DataLoader[Any]:
    """Let the ranks share the samples of an evaluation loader.

    A loader stays whole if every rank needs all of it (its clients are evaluated), if it has an order of its own, or if
    it has fewer samples than there are ranks.
    """
    if num_ranks == 1 or evaluate != "consensus" or not has_plain_order(loader):
        return loader
    size = len(loader.dataset)  # type: ignore[arg-type]
    if size < num_ranks:
        return loader
    return DataLoader(
        loader.dataset,
        batch_size=loader.batch_size,
        sampler=UnpaddedSampler(loader.dataset, num_ranks, rank, shuffle=False),
        collate_fn=loader.collate_fn,
        drop_last=loader.drop_last,
        **loading_of(loader),
    )


class StridedInStep(Strided):
    """All ranks read equally many minibatches, also of a short pass, so that a sampler's state stays the same."""

    def __iter__(self) -> Iterator[Any]:
        batches = islice(minibatches(self.original), length_of(self.original))
        for left in reversed(range(len(self))):
            yield from [*islice(batches, self._step if left else None)][self._start : self._start + 1]


def divide_minibatches(loader: Any, federation: Federation) -> Any:
    """Let the ranks take turns on a loader that is the same on all of them; a collective call.

    A loader stays whole if it shards itself, has a random order, or has fewer minibatches than there are ranks.
    """
    ranks = federation.ranks.site
    if ranks.world_size == 1:
        return loader
    if isinstance(loader, (Iterator, Strided)):  # a CombinedLoader keeps divided members
        return loader
    needs_whole = federation.policy.evaluate != "consensus"
    with isolate_rng(include_cuda=False):
        seed_generators(0 if needs_whole else ranks.global_rank, CPU)
        first = [digest(batch) for batch in islice(minibatches(independent(loader)), ranks.world_size)]
    is_common = all(theirs == first for theirs in ranks.gather_plain(first))
    if needs_whole and not is_common:
        rank_zero_warn(
            f"evaluate={federation.policy.evaluate!r} needs all evaluation data on every rank, but the loader differs "
            "between ranks, so each model is evaluated on a part. Remove its sharding by rank, or use ClientLoaders."
        )
    if needs_whole or not is_common or len(first) < ranks.world_size:
        return loader
    kind = StridedInStep if is_map_style(loader) and length_of(loader) else Strided
    return kind(loader, ranks.global_rank, ranks.world_size)
