"""Checks that ranks with shared data have the same data, and that sites with their own mean the same by a label."""

from __future__ import annotations

import warnings
from contextlib import suppress
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader

from lightning_fed._lightning import isolate_rng, sized_len
from lightning_fed.data.sample_checksums import (
    Columns,
    are_different,
    columns_of,
    content_of,
    fields_of,
    listed_files,
    nested,
    spread,
)
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.launch.agreement import find_difference, require_agreement
from lightning_fed.federation.plan.loader import JointDataset, as_loaded, loading_of
from lightning_fed.federation.plan.sources.loaders import members_of
from lightning_fed.federation.plan.sources.state import digest

OWN_DATA = (
    "If each rank or site has its own data, pass data='own' to the strategy. Otherwise load the same data everywhere, "
    "with the same seed and loader settings."
)
SAME_CLASSES = (
    "A label must mean the same everywhere: give every dataset the same list of classes, for example with "
    "ImageFolderDataModule(classes=[...]) or a folder for each class."
)
COMPARED_SAMPLES = 8


def require_common_dataset(federation: Federation, dataset: Any) -> None:
    """Raise a ValueError if the ranks would take their shards from datasets of different sizes; a collective call."""
    if is_compared(federation):
        require_agreement(federation, "dataset size", {"training samples": sized_len(dataset)}, OWN_DATA)


def compare_samples(federation: Federation, loader: DataLoader[Any]) -> None:
    """Warn if the ranks' samples differ, or raise a ValueError if arrays in memory prove it; a collective call."""
    if not is_compared(federation) or federation.policy.data != "shared":
        return
    ranks, difference = federation.ranks, ""
    indices = spread(sized_len(loader.dataset) or 0, COMPARED_SAMPLES)
    if (shards := getattr(loader.dataset, "client_indices", None)) is None:
        content = {"a training set with the checksum": digest([*content_of(loader.dataset)])}
        difference = find_difference(federation, "dataset content", content)
        if difference and all(ranks.gather_plain(federation.ranks.is_seeded_alike)):
            federation.ranks.refuse(f"{difference} {OWN_DATA}")
    elif len(shards) == federation.num_clients:  # a rank may have placeholders for the samples of others' clients
        clients = 0, federation.layout.clients_of(federation.layout.num_hosts - 1).start
        indices = [int(index) for client in clients for index in shards[client][: COMPARED_SAMPLES // 2]]
    mine = read_columns(loader, sorted({*indices}), may_have_placeholders=shards is not None)
    everyone = [*ranks.first_entered("samples", mine).values(), *ranks.gather_plain(mine)]
    if difference or any(are_different(everyone[0], theirs) for theirs in everyone):
        difference = difference or "The ranks' training sets are equally large, but have different samples."
        warnings.warn(f"{difference} Each rank trains on only a part of its samples. {OWN_DATA}", stacklevel=1)


class SampleReader(JointDataset):
    """Reads each sample twice with the same random numbers, and returns its checksums."""

    def __getitem__(self, index: Any) -> Any:
        with suppress(Exception):  # this rank may lack the sample; training reports other errors
            return [fields_of(self.collated_with_seed(torch.tensor([index]), 0, 0)) for _ in range(2)]
        return [{}, {}]


def read_columns(loader: DataLoader[Any], indices: list[int], may_have_placeholders: bool) -> Columns:
    """Checksums of some samples. If the loader has workers, one reads them, so that none inherits an open file."""
    options: Any = loading_of(loader) | {"num_workers": min(loader.num_workers, 1), "persistent_workers": False}
    reader, readings = SampleReader(loader.dataset, as_loaded, 0, 0), []
    with isolate_rng(include_cuda=False), suppress(Exception):  # the other ranks are waiting
        readings = [*DataLoader(reader, None, sampler=indices, collate_fn=as_loaded, **options)]
    files = {} if may_have_placeholders else listed_files(nested(loader.dataset), COMPARED_SAMPLES)
    return columns_of(readings, may_have_placeholders) | files


def require_same_classes(federation: Federation, loader: Any) -> None:
    """Raise a ValueError if datasets number their named classes differently, then compare samples; collective."""
    datasets = (each for member in members_of(loader) for each in nested(getattr(member, "dataset", None)))
    names = next(filter(None, map(class_names, datasets)), None)
    if is_compared(federation):
        require_agreement(federation, "classes", {"classes": names}, SAME_CLASSES)
    compare_samples(federation, loader)


def warn_of_data_in_buffers(federation: Federation, loader: Any) -> None:
    """Warn if a tensor of the training set is also a buffer that clients exchange."""
    if federation.policy.float_buffers != "mix" or not federation.has_bank or not federation.bank.buffer_layers:
        return
    contents = [content for member in members_of(loader) for content in content_of(getattr(member, "dataset", None))]
    data = {id(each) for content in contents for each in (content if isinstance(content, tuple) else [content])}
    for layer, buffer in zip(federation.bank.buffer_layers, federation.bank.buffers.tensors):
        if id(buffer) in data:
            problem = f"The buffer {layer.name!r} holds the training data, and is sent and averaged with the model."
            warnings.warn(f"{problem} Register it with persistent=False.", stacklevel=1)


def is_compared(federation: Federation) -> bool:
    """Fault-tolerant ranks compare only their first loaders, since they reload them at different times."""
    return federation.ranks.world_size > 1 and not federation.ranks.has_met_peers


def class_names(dataset: Any) -> list[str] | None:
    """The classes of a torchvision or Hugging Face dataset, in the order of their labels."""
    if isinstance(numbers := getattr(dataset, "class_to_idx", None), dict):
        return [f"{label}: {name}" for name, label in sorted(numbers.items(), key=lambda item: item[1])]
    names = getattr(dataset, "classes", None)
    if isinstance(features := getattr(dataset, "features", None), dict):
        names = next((feature.names for feature in features.values() if hasattr(feature, "names")), names)
    if not isinstance(names, (list, tuple, np.ndarray)) or not all(isinstance(name, str) for name in names):
        return None
    return [f"{label}: {name}" for label, name in enumerate(names)]
