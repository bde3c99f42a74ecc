"""The user's training loader, rebuilt around a sampler that draws client by client; whose samples are whose."""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from contextlib import nullcontext
from typing import Any, Protocol, runtime_checkable

import numpy as np
import torch
from torch.utils.data import (
    ConcatDataset,
    DataLoader,
    Dataset,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
    Subset,
    TensorDataset,
    default_collate,
)

from lightning_fed._lightning import isolate_rng, rank_zero_info, rank_zero_warn
from lightning_fed.data.federated_dataset import owner_of, unwrapped
from lightning_fed.federation.plan.data_generators import DataGenerators, seeded
from lightning_fed.federation.plan.joint_batch import JointBatch
from lightning_fed.federation.plan.local_work import LocalWork
from lightning_fed.federation.plan.randomness import Stream, derive_seed, permutation, seed_generators
from lightning_fed.federation.plan.sampler import ClientBatchSampler

ITERATION = "__iter__", "__len__", "_get_iterator", "_index_sampler", "_auto_collation"
OF_TORCH = {name: getattr(DataLoader, name) for name in ITERATION}


class JointDataset(Dataset[JointBatch]):
    """Loads a planned joint step: the user's samples, collated by the user's function, one minibatch a client.

    To whom asks `trainer.train_dataloader` it looks like the user's data set: samples by number, length, attributes.

    The plan becomes the batch: sample numbers give way to samples. Random augmentation is seeded by (seed, round,
    client, minibatch), in this process or in a worker. Its own attributes have private names, for users' data sets may
    have any others.
    """

    def __init__(self, dataset: Dataset[Any], collate: Callable[[Any], Any], seed: int, replica: int) -> None:
        self.__dataset = dataset
        self.__collate = collate
        self.__seed = seed
        self.__replica = replica
        inner = unwrapped(dataset)
        self.__concatenated = inner if type(inner) is ConcatDataset else None
        self.__generators = DataGenerators(dataset, collate)

    @property
    def __tensors(self) -> Sequence[torch.Tensor] | None:
        """Those of a plain ``TensorDataset``, which a hook may replace."""
        inner = unwrapped(self.__dataset)
        tensors = inner.tensors if type(inner) is TensorDataset and self.__collate is default_collate else None
        # The first client's backward pass would free the graph of a gather for all clients.
        return None if any(tensor.requires_grad for tensor in tensors or ()) else tensors

    @property
    def data_of_user(self) -> Dataset[Any]:
        """The wrapped dataset."""
        return self.__dataset

    @property
    def collate_of_user(self) -> Callable[[Any], Any]:
        """What makes a minibatch of samples."""
        return self.__collate

    def replace_collate_of_user(self, collate: Callable[[Any], Any]) -> None:
        JointDataset.__init__(self, self.__dataset, collate, self.__seed, self.__replica)

    def __len__(self) -> int:
        return len(self.__dataset)  # type: ignore[arg-type]

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__") or "_JointDataset__dataset" not in self.__dict__:
            raise AttributeError(name)
        return getattr(owner_of(self.__dataset, name), name)

    def __setattr__(self, name: str, value: Any) -> None:
        """What user code sets here (a curriculum's stage) is meant for its own data set."""
        is_mine = "_JointDataset__generators" not in self.__dict__ or name in self.__dict__
        object.__setattr__(self, name, value) if is_mine else setattr(owner_of(self.__dataset, name), name, value)

    def __getitem__(self, plan: Any) -> Any:
        if not isinstance(plan, JointBatch):
            return self.__dataset[plan]
        if self.__tensors is not None and plan.stacked is not None:
            # One gather for all clients; its views are what default_collate would give, without its Python loop.
            numbers, shape = plan.stacked.flatten(), plan.stacked.shape
            plan.stacked = [
                tensor.index_select(0, numbers).view(*shape, *tensor.shape[1:]) for tensor in self.__tensors
            ]
            return plan
        plan.separate()
        # Lightning may load a step ahead, and what hooks draw must not depend on this rank's clients.
        with isolate_rng(include_cuda=False) if self.__tensors is None else nullcontext():
            for part, batch in zip(plan.parts, list(self.__batches(plan))):
                part.batch = batch
        return plan

    def __batches(self, plan: JointBatch) -> Iterator[Any]:
        if self.__tensors is not None and plan.parts:
            numbers, sizes = torch.cat([part.batch for part in plan.parts]), [len(part.batch) for part in plan.parts]
            yield from map(list, zip(*(tensor.index_select(0, numbers).split(sizes) for tensor in self.__tensors)))
            return
        for part in plan.parts:
            key = (self.__seed, plan.round, part.client, part.index, self.__replica)
            before = numbers_of(self.__collate) if (plan.round, plan.index) == (0, 1) and len(plan.parts) > 1 else {}
            yield self.collated_with_seed(part.batch, derive_seed(Stream.DATA, *key), plan.round)
            if names := [name for name, old in before.items() if numbers_of(self.__collate).get(name) != old]:
                rank_zero_warn(
                    f"collate_fn changes its attribute {names[0]!r}, which the clients of a rank share. If minibatches "
                    "depend on it, give each client its own loader and collate_fn with ClientLoaders."
                )

    @property
    def gathers_tensors(self) -> bool:
        """Whether the minibatches of a joint step are views of common tensors."""
        return self.__tensors is not None

    def collated_with_seed(self, numbers: torch.Tensor, seed: int, round: int) -> Any:
        """A training minibatch, for which the global generators and the dataset's own are seeded."""
        seed_generators(seed, torch.device("cpu"))
        return self.collated_with_own_seed(numbers, seed, round)

    def collated_with_own_seed(self, numbers: torch.Tensor, seed: int, round: int) -> Any:
        """A minibatch for which only the dataset's own generators are seeded."""
        generators, whole = self.__generators.current(round), self.__concatenated
        if len(generators) > 1 and whole is not None:  # there may be one for each of thousands of clients
            places = sorted({bisect_right(whole.cumulative_sizes, number) for number in numbers.tolist()})
            generators = self.__generators.search({id(whole): [whole.datasets[place] for place in places]})
        with seeded(generators, seed):
            return self.collated(numbers)

    def collated(self, numbers: torch.Tensor) -> Any:
        """The user's collated batch of these samples; int64 ``[batch]``."""
        if self.__tensors is not None and getattr(self.__dataset, "_eval_dataset", None) is None:
            return [tensor.index_select(0, numbers) for tensor in self.__tensors]
        return self.__collate(self.samples_at(numbers.tolist()))

    def samples_at(self, numbers: list[int]) -> Any:
        """These samples, as the user's collate function takes them."""
        if read_all := getattr(self.__dataset, "__getitems__", None):
            return read_all(numbers)
        return [self.__dataset[number] for number in numbers]


def numbers_of(collate: Any) -> dict[str, int]:
    """The integers and flags of a callable object, or of a method's."""
    attributes = getattr(getattr(collate, "__self__", collate), "__dict__", {})
    return {name: value for name, value in attributes.items() if isinstance(value, int)}


def aligned_as_view(batch: list[torch.Tensor], start: int) -> list[torch.Tensor]:
    """A minibatch at the memory alignment that it has behind ``start`` other samples, on which rounding can depend."""

    def place(tensor: torch.Tensor) -> torch.Tensor:
        offset = start * math.prod(tensor.shape[1:]) % (64 // tensor.itemsize)
        if tensor.data_ptr() % 64 == offset * tensor.itemsize:
            return tensor
        return tensor.new_empty(offset + tensor.numel())[offset:].view_as(tensor).copy_(tensor)

    return [*map(place, batch)]


def as_loaded(batch: Any) -> Any:
    """The collate function of a loader of joint batches: each is complete already."""
    return batch


def client_shards(dataset: Dataset[Any], num_clients: int, seed: int, *, sort: bool = True) -> list[np.ndarray]:
    """The samples of each client: the dataset's own ``client_indices``, or an IID split.

    Raises:
        ValueError: if the dataset has another number of clients.
    """
    indices = getattr(dataset, "client_indices", None)
    if indices is None:
        size = len(dataset)  # type: ignore[arg-type]
        rank_zero_info(
            f"{type(dataset).__name__} is not partitioned (no `client_indices`): its {size} samples are split IID "
            f"over {num_clients} clients. Use a ClientDataModule with a partitioner for another split."
        )
        if num_clients > 1 and isinstance(dataset, Subset) and hasattr(dataset.dataset, "client_indices"):
            rank_zero_warn("A Subset loses its dataset's partition, and is split IID. Partition the subset instead.")
        parts = permutation(size, Stream.SPLIT, seed).tensor_split(num_clients)
        # Sorted, so that one client alone, or a loader that does not shuffle, keeps the order of the data.
        return [(part.sort().values if sort else part).numpy() for part in parts]
    if len(indices) != num_clients:
        raise ValueError(
            f"the strategy has num_clients={num_clients}, but the training data is partitioned for {len(indices)} "
            f"clients: set num_clients={len(indices)} in the strategy, or partition the data for {num_clients}."
        )
    return [np.asarray(shard) for shard in indices]


def check_shards(shards: Sequence[np.ndarray], work: LocalWork) -> None:
    """Refuse shards that cannot give a client one minibatch.

    Raises:
        ValueError: naming the clients and the way out.
    """
    empty = [client for client, shard in enumerate(shards) if len(shard) == 0]
    if empty:
        raise ValueError(
            f"clients {empty[:10]} have no training sample: partition with `min_samples=1` or more, use fewer "
            f"clients (num_clients={len(shards)}), or give each client its own data with ClientLoaders."
        )
    short = [client for client, shard in enumerate(shards) if work.batches_per_pass(len(shard)) == 0]
    if short:
        raise ValueError(
            f"clients {short[:10]} have fewer samples than one minibatch of {work.client_batch_size}, and the loader "
            f"has drop_last=True, so they would never train: set drop_last=False, lower batch_size={work.batch_size}, "
            "or partition with a larger `min_samples`."
        )


def federated_loader(loader: DataLoader[Any], sampler: ClientBatchSampler, seed: int) -> DataLoader[Any]:
    """The user's loader with our sampler: workers, collate function, pinning and the rest stay the user's."""
    assert loader.collate_fn is not None
    dataset = JointDataset(loader.dataset, loader.collate_fn, seed, sampler.work.replica)
    made: DataLoader[Any] = DataLoader(
        dataset, batch_size=None, sampler=sampler, collate_fn=as_loaded, **loading_of(loader)
    )
    made.__dict__["batch_size"] = loader.batch_size  # for whom asks `trainer.train_dataloader`; torch reads the sampler
    made.__dict__["_original"] = loader
    return made


def loading_of(loader: DataLoader[Any]) -> dict[str, Any]:
    """How a loader loads, whatever it loads: workers, pinning and their settings, as ``DataLoader`` arguments."""
    return {
        "num_workers": loader.num_workers,
        "pin_memory": loader.pin_memory,
        "timeout": loader.timeout,
        "worker_init_fn": loader.worker_init_fn,
        "multiprocessing_context": loader.multiprocessing_context,
        "prefetch_factor": loader.prefetch_factor,
        "persistent_workers": loader.persistent_workers,
    }


@runtime_checkable
class ClientSampler(Protocol):
    """A sampler of the training loader that can order one client's samples, too."""

    def order(self, samples: torch.Tensor, epoch: int, seed: int) -> torch.Tensor:
        """What a client trains on in one pass over its samples: as many as they are, int64 ``[n]``.

        Args:
            samples: its sample numbers, int64 ``[n]``.
            epoch: passes that it has made before.
            seed: of this pass; nothing else may be random.
        """


def order_of(loader: DataLoader[Any]) -> str:
    """A sampler that orders clients' samples, by what it says of itself or else by its class; empty for torch's own."""
    sampler = loader.sampler
    if not isinstance(sampler, ClientSampler):
        return ""
    return type(sampler).__name__ if repr(sampler).startswith("<") else repr(sampler)


def iterates_like_torch(loader: DataLoader[Any]) -> bool:
    """Whether the loader's class keeps DataLoader's own iteration."""
    return all(getattr(type(loader), name) is of_torch for name, of_torch in OF_TORCH.items())


def is_indexed(loader: Any) -> bool:
    """Whether the engine can draw a loader's indices itself; any other loader is iterated (see ``sources/``)."""
    if not isinstance(loader, DataLoader) or isinstance(loader.dataset, IterableDataset):
        return False
    if loader.batch_size is None or not iterates_like_torch(loader):
        return False
    sampler: Any = loader.sampler
    if isinstance(sampler, ClientSampler) and callable(sampler.order):
        return True
    if isinstance(sampler, DistributedSampler):
        return type(sampler).__iter__ is DistributedSampler.__iter__
    if type(sampler) not in (RandomSampler, SequentialSampler) or getattr(sampler, "replacement", False):
        return False
    return len(sampler) == len(sampler.data_source) == len(loader.dataset)  # type: ignore[arg-type]


def batching_of(loader: DataLoader[Any]) -> tuple[int, bool, bool]:
    """The ``(batch_size, shuffle, drop_last)`` of an indexed loader."""
    sampler = loader.sampler
    shuffle = isinstance(sampler, (ClientSampler, RandomSampler)) or getattr(sampler, "shuffle", False)
    return loader.batch_size or 1, shuffle, loader.drop_last
