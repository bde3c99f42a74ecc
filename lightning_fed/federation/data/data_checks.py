"""Checks that ranks with shared data have the same data, and that sites with their own mean the same by a label."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import numpy as np
from torch import Tensor

from lightning_fed._lightning import rank_zero_warn, sized_len
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.launch.agreement import SAME_PROGRAM, find_difference, refuse, require_agreement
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
CONTENT = ("tensors", "data", "targets", "labels", "indices")  # where common datasets keep their samples


def require_common_dataset(federation: Federation, dataset: Any) -> None:
    """Raise a ValueError if the ranks would take their shards from different datasets; a collective call.

    No sample is read, since that may open files which a loader's workers then inherit.
    """
    if not is_compared(federation):
        return
    require_agreement(federation, "dataset size", {"training samples": sized_len(dataset)}, OWN_DATA)
    if getattr(dataset, "client_indices", None) is not None:  # a rank need hold only its own clients' samples
        return
    content = {"a training set with the checksum": digest([*content_of(dataset)])}
    if difference := find_difference(federation, "dataset content", content):
        if all(federation.ranks.gather_plain(federation.is_seeded_alike)):
            refuse(federation, f"{difference} {OWN_DATA}")
        rank_zero_warn(f"{difference} Each rank trains on only a part of its samples. {OWN_DATA}")


def require_same_classes(federation: Federation, loader: Any) -> None:
    """Raise a ValueError if datasets that name their classes number them differently; a collective call."""
    datasets = (each for member in members_of(loader) for each in nested(getattr(member, "dataset", None)))
    names = next(filter(None, map(class_names, datasets)), None)
    if is_compared(federation):
        require_agreement(federation, "classes", {"classes": names}, SAME_CLASSES)


def require_same_plan(federation: Federation, settings: dict[str, Any]) -> None:
    """Raise a ValueError if the ranks' loaders lead to different rounds; a collective call."""
    if is_compared(federation):
        require_agreement(federation, "plan", settings, SAME_PROGRAM if federation.ranks.are_sites else OWN_DATA)


def is_compared(federation: Federation) -> bool:
    """Fault-tolerant ranks compare only their first loaders, since they reload them at different times."""
    return federation.ranks.world_size > 1 and not (federation.ranks.is_elastic and federation.has_met_peers)


def nested(dataset: Any) -> Iterator[Any]:
    """A dataset, and those inside of it, as of a ``Subset`` or a ``ConcatDataset``."""
    yield dataset
    attributes = getattr(dataset, "__dict__", {})
    inner = attributes.get("datasets", [attributes["dataset"]] if "dataset" in attributes else [])
    for each in inner if isinstance(inner, (list, tuple)) else ():
        yield from nested(each)


def content_of(dataset: Any) -> Iterator[Any]:
    """The arrays of numbers that a dataset holds in memory."""
    for each in nested(dataset):
        for value in [each, *(getattr(each, "__dict__", {}).get(name) for name in CONTENT)]:
            first = value
            while isinstance(first, (list, tuple)) and first:
                first = first[0]
            if isinstance(first, (Tensor, np.ndarray, int)):
                yield value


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
