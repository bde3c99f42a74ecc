"""The state of a user's loader: what it can save, and digests that reveal state it does not declare."""

from __future__ import annotations

import hashlib
import random
from collections import Counter, deque
from collections.abc import Iterator, Mapping, Sequence
from io import BytesIO
from itertools import islice
from types import ModuleType
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader, Dataset, IterableDataset

from lightning_fed.data.client_loaders import ClientLoaders
from lightning_fed.federation.plan.data_generators import DataGenerators
from lightning_fed.federation.plan.sources.loaders import is_map_style, members_of
from lightning_fed.module_state.generators import GENERATORS, position_bytes
from lightning_fed.module_state.tensor_subclasses import plain_view

MAX_ITEMS, MAX_ELEMENTS, MAX_DEPTH = 64, 4096, 6  # that a digest reads of a container, of an array, and of nesting


def digest(value: Any) -> str:
    """A hash of a sample of an object's content, equal in all processes."""
    return hashlib.blake2b(b"|".join(_content(value, MAX_DEPTH, {})), digest_size=8).hexdigest()


def _content(value: Any, depth: int, seen: dict[int, Any]) -> Iterator[bytes]:
    if isinstance(value, GENERATORS) and not isinstance(value, random.SystemRandom):
        yield position_bytes(value)
    elif isinstance(value, torch.Tensor):
        if value.layout == torch.strided and not value.is_nested:
            plain = plain_view(value)
            yield repr(plain.reshape(-1)[:: 1 + plain.numel() // MAX_ELEMENTS].tolist()).encode()
    elif isinstance(value, np.ndarray):
        yield b"" if value.dtype.hasobject else value.flat[:: 1 + value.size // MAX_ELEMENTS].tobytes()
    elif isinstance(value, (str, bytes)):
        yield repr(value[:MAX_ELEMENTS]).encode()
    elif isinstance(value, (int, float, np.generic)):
        yield repr(value).encode()
    elif depth and id(value) not in seen:
        seen[id(value)] = value
        for child in _children(value):
            yield from _content(child, depth - (not isinstance(child, IterableDataset)), seen)  # streams nest deeply


def _children(value: Any) -> list[Any]:
    if isinstance(value, Mapping):  # the order of keys can depend on the process
        return [child for _, child in sorted(islice(value.items(), MAX_ITEMS), key=lambda item: str(item[0]))]
    if isinstance(value, (list, tuple, deque)):
        return [len(value), *islice(value, MAX_ITEMS)]
    if isinstance(value, (torch.nn.Module, ModuleType, type)) or is_hugging_face_stream(value):
        return []
    attributes = getattr(value, "__dict__", {})
    if isinstance(value, Dataset) and not isinstance(value, IterableDataset):  # other changes are caches
        return [child for child in attributes.values() if isinstance(child, GENERATORS)]
    if isinstance(value, DataLoader):
        return [child for name, child in attributes.items() if not name.startswith("_")]
    return [child for name, child in attributes.items() if name != "epoch" or not hasattr(value, "set_epoch")]


def augmenting_generators(loader: Any) -> DataGenerators:
    """Those of map-style datasets and their collate functions; a stream's may order its samples."""
    return DataGenerators(*((each.dataset, each.collate_fn) for each in members_of(loader) if is_map_style(each)))


def stream_generators(loader: Any) -> list[Any]:
    """Those of all other loaders."""
    return DataGenerators(*(each for each in members_of(loader) if not is_map_style(each))).search()


def ordering_generators(loader: Any) -> list[Any]:
    """Those of DataLoaders and their samplers."""
    members = [each for each in members_of(loader) if isinstance(each, DataLoader)]
    owners = ((each.generator, each.sampler, each.batch_sampler) for each in members)
    return DataGenerators(*owners, skip=(Dataset,)).search()


def shared_generators(loaders: Mapping[int, Any], given: Sequence[ClientLoaders]) -> dict[int, list[Any]]:
    """For each client of this rank, the :func:`ordering_generators` that another client has too, on any rank."""
    own = {client: ordering_generators(loader) for client, loader in loaders.items() if given}
    users = Counter(id(generator) for generators in own.values() for generator in generators)
    for data in given if users else ():
        users[id(data.loader_options.get("generator"))] += data.num_clients != 1
        for client, loader in enumerate(() if callable(data.clients) else data.clients):
            users.update(map(id, () if client in own else ordering_generators(loader)))
    return {client: [each for each in generators if users[id(each)] > 1] for client, generators in own.items()}


def has_opaque_state(loader: Any) -> bool:
    """Whether a pass may depend on earlier passes through state that no digest can see."""
    return any(
        isinstance(member, Iterator) or (getattr(member, "persistent_workers", False) and not is_map_style(member))
        for member in members_of(loader)
    )


def is_hugging_face_stream(dataset: Any) -> bool:
    """Whether this is a ``datasets.IterableDataset``."""
    return "_ex_iterable" in getattr(dataset, "__dict__", ())


def has_shuffle_buffer(stage: Any) -> bool:
    """Whether a Hugging Face stream shuffles through a buffer, whose samples its ``state_dict`` leaves out."""
    attributes = getattr(stage, "__dict__", {})
    inner = [attributes.get("_ex_iterable"), attributes.get("ex_iterable"), *attributes.get("ex_iterables", ())]
    return "BufferShuffled" in type(stage).__name__ or any(has_shuffle_buffer(s) for s in inner if s is not None)


def state_owner(loader: Any) -> Any:
    """The loader or dataset whose ``state_dict`` holds the exact position; None if there is none."""
    candidates = [loader]
    if isinstance(loader, DataLoader) and not is_map_style(loader) and not loader.num_workers:
        candidates.append(loader.dataset)
    if has_shuffle_buffer(getattr(loader, "dataset", loader)):
        return None
    return next((each for each in candidates if hasattr(each, "state_dict") and hasattr(each, "load_state_dict")), None)


def saved_state(loader: Any) -> Any:
    """A copy of the loader's state; None if it has none, or if a checkpoint could not load it safely."""
    if (owner := state_owner(loader)) is None:
        return None
    file = BytesIO()
    try:
        torch.save(owner.state_dict(), file)
        file.seek(0)
        return torch.load(file, weights_only=True)
    except Exception:  # from pickling, or from a loader that has failed; the position is then restored by replay
        return None
