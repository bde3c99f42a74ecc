"""Partitioners that also change the samples, for benchmarks of concept shift and feature shift.

Shapes: S = samples, N = clients, K = classes.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import Dataset

from lightning_fed._lightning import isolate_rng
from lightning_fed.checks import check_choice, check_kinds, check_numbers, given
from lightning_fed.data.labels import labels_of
from lightning_fed.partition import IID, Partitioner
from lightning_fed.partition.domain_clients import deal_domains

PROBES = 64  # samples that are read to find the label's position


class Shift(Partitioner):
    """A partitioner whose changes to the samples a :class:`~lightning_fed.data.ClientDataModule` applies."""

    @abstractmethod
    def shifted(
        self, dataset: Dataset[Any], labels: np.ndarray | None, shards: Sequence[np.ndarray], seed: int
    ) -> ShiftedDataset:
        """The dataset as clients see it, given its labels ``[S]`` and all samples of each client."""


class ShiftedDataset(Dataset[Any]):
    """A dataset whose samples pass through ``change(index, sample)``; ``labels`` are those after the change."""

    def __init__(self, source: Any, change: Callable[[int, Any], Any], labels: np.ndarray | None) -> None:
        self.source, self.change, self._labels = source, change, labels

    @property
    def labels(self) -> np.ndarray:
        return labels_of(self.source) if self._labels is None else self._labels

    def __len__(self) -> int:
        return len(self.source)

    def __getitem__(self, index: int) -> Any:
        return self.change(index, self.source[index])


class ConceptShift(Shift):
    """Groups of clients label the same inputs differently; the default concepts are those of FedRC's benchmark.

    Args:
        partitioner: assigns the samples by their original labels; None means IID.
        concepts: one permutation of the K labels per group: ``"identity"``, ``"reverse"`` (K - 1 - y), ``"next"``
            ((y + 1) mod K), ``"random"``, or a list whose entry y replaces label y. None means the first three.
        shares: the relative number of clients in each group; by default equal.
    """

    def __init__(
        self,
        partitioner: Partitioner | None = None,
        *,
        concepts: list[str | list[int]] | None = None,
        shares: list[float] | None = None,
    ) -> None:
        check_kinds(Partitioner, **given(partitioner=partitioner))
        concepts = ["identity", "reverse", "next"] if concepts is None else concepts
        check_lists(concepts=concepts, **given(shares=shares))
        for concept in concepts:
            if not isinstance(concept, (list, tuple)):
                check_choice("concepts", concept, "identity", "reverse", "next", "random")
            elif {*concept} != {*range(len(concept))}:
                raise ValueError(f"concepts has {concept!r}, which is no permutation. List each label from 0 once.")
        shares = [1.0] * len(concepts) if shares is None else shares
        if len(shares) != len(concepts):
            raise ValueError(f"shares={shares!r} does not match the {len(concepts)} concepts. Give one share for each.")
        for share in shares:
            check_numbers("(0, inf)", shares=share)
        self.partitioner = IID() if partitioner is None else partitioner
        self.concepts, self.shares = concepts, shares

    def split(self, labels: np.ndarray, num_clients: int, draw: np.random.Generator) -> Sequence[np.ndarray]:
        return self.partitioner.split(labels, num_clients, draw)

    def groups(self, num_clients: int) -> np.ndarray:
        """The index of each client's concept ``[N]``. Groups are interleaved: with equal shares, client i has i mod G.

        Raises:
            ValueError: if a concept would have no client.
        """
        shares, counts, groups = np.divide(self.shares, sum(self.shares)), np.zeros(len(self.shares)), []
        for client in range(num_clients):
            groups.append(np.round((client + 1) * shares - counts, 9).argmax())
            counts[groups[-1]] += 1
        if not counts.all():
            raise ValueError(
                f"num_clients={num_clients} leaves concept {counts.argmin()} without a client at shares={self.shares}. "
                "Use more clients or fewer concepts."
            )
        return np.array(groups)

    def shifted(
        self, dataset: Dataset[Any], labels: np.ndarray | None, shards: Sequence[np.ndarray], seed: int
    ) -> ShiftedDataset:
        if isinstance(self.partitioner, Shift):
            dataset = self.partitioner.shifted(dataset, labels, shards, seed)
            labels = dataset.labels
        assert labels is not None
        if labels.min() < 0:
            raise ValueError(f"ConceptShift got the label {labels.min()}. Number the classes from 0.")
        draw, changed = np.random.default_rng([seed, 0, 1]), labels.copy()
        permutations = [permutation(concept, int(labels.max()) + 1, draw) for concept in self.concepts]
        for shard, group in zip(shards, self.groups(len(shards))):
            changed[shard] = permutations[group][labels[shard]]
        return ShiftedDataset(dataset, partial(relabeled, label_keys(dataset, labels), changed - labels), changed)


class RotatedDomains(Shift):
    """Feature shift: each image is rotated by one of several angles, which are the domains of a ``ByDomain`` split.

    Args:
        angles: one per domain, in degrees counterclockwise; None means 0, 90, 180 and 270. Domains have equal sizes.
        mixing: see :class:`~lightning_fed.partition.ByDomain`.
    """

    needs_labels = False

    def __init__(self, angles: list[float] | None = None, *, mixing: float = 0.0) -> None:
        self.angles = [0.0, 90.0, 180.0, 270.0] if angles is None else angles
        check_lists(angles=self.angles)
        for angle in self.angles:
            check_numbers(angles=angle)
        check_numbers("[0, 1]", mixing=mixing)
        self.mixing = mixing

    def _domains(self, num_samples: int, draw: np.random.Generator) -> np.ndarray:
        return draw.permutation(num_samples) % len(self.angles)

    def split(self, labels: np.ndarray, num_clients: int, draw: np.random.Generator) -> list[np.ndarray]:
        return deal_domains(self._domains(len(labels), draw), num_clients, self.mixing, draw)

    def shifted(
        self, dataset: Dataset[Any], labels: np.ndarray | None, shards: Sequence[np.ndarray], seed: int
    ) -> ShiftedDataset:
        domains = self._domains(sum(map(len, shards)), np.random.default_rng(seed))  # the first draw of `split`
        return ShiftedDataset(dataset, partial(rotated, np.array(self.angles)[domains]), labels)


def check_lists(**lists: Any) -> None:
    """Raise a ValueError for a setting that is not a list with at least one entry."""
    for name, value in lists.items():
        if not isinstance(value, (list, tuple)) or not value:
            raise ValueError(f"{name}={value!r} must be a list with at least one entry.")


def permutation(concept: str | list[int], num_classes: int, draw: np.random.Generator) -> np.ndarray:
    """The new label of each class, ``[K]``."""
    if isinstance(concept, str):
        y = np.arange(num_classes)
        return {"identity": y, "reverse": y[::-1], "next": np.roll(y, -1), "random": draw.permutation(y)}[concept]
    if len(concept) < num_classes:
        raise ValueError(f"concepts has {concept!r}, but the data has {num_classes} classes. List a label for each.")
    return np.array(concept)


def entries(sample: Any) -> dict[Any, Any]:
    """The elements of a sample by key or position."""
    if isinstance(sample, Mapping):
        return dict(sample)
    return dict(enumerate(sample)) if isinstance(sample, (tuple, list)) else {}


def replaced(sample: Any, changes: dict[Any, Any]) -> Any:
    """A copy of a sample with some elements replaced."""
    values = entries(sample) | changes
    return values if isinstance(sample, Mapping) else getattr(sample, "_make", tuple)(values.values())


def label_keys(dataset: Dataset[Any], labels: np.ndarray) -> list[Any]:
    """The keys or positions at which samples hold these labels."""
    indices = np.unique(np.linspace(0, len(labels) - 1, PROBES).astype(int)).tolist()
    with isolate_rng(include_cuda=False):
        samples = [entries(dataset[index]) for index in indices]

    def is_label(value: Any, label: int) -> bool:
        return (np.isscalar(value) or getattr(value, "ndim", None) == 0) and bool(value == label)

    keys = [key for key in samples[0] if all(map(is_label, (each[key] for each in samples), labels[indices].tolist()))]
    if not keys:
        raise ValueError("ConceptShift cannot find the labels in the samples. Return each class index as a scalar.")
    return keys


def relabeled(keys: list[Any], offsets: np.ndarray, index: int, sample: Any) -> Any:
    """A sample with its new label; adding the difference keeps the label's type."""
    up, down = max(int(offsets[index]), 0), max(-int(offsets[index]), 0)  # unsigned types reject negative numbers
    return replaced(sample, {key: sample[key] + up - down for key in keys})


def rotated(angles: np.ndarray, index: int, sample: Any) -> Any:
    """A sample with its images and their masks rotated."""
    from torchvision.transforms.functional import InterpolationMode, rotate

    tensors = {key: value for key, value in entries(sample).items() if isinstance(value, Tensor)}
    if not (sizes := {value.shape[1:] for value in tensors.values() if value.dim() == 3}):
        raise ValueError("RotatedDomains found no image in a sample. Return tuples or dicts with a tensor [C, H, W].")
    angle = float(angles[index])

    def is_image(value: Tensor) -> bool:
        return value.dim() == 3 and (value.is_floating_point() or len(value) > 1)

    has_image = any(map(is_image, tensors.values()))  # otherwise one channel of integers is a gray image

    def turned(key: Any, value: Tensor) -> Tensor:
        if value.dim() == 2:
            return rotate(value[None], angle, InterpolationMode.NEAREST)[0]
        is_beside_image = has_image and key not in (0, "image")
        is_mask = value.dtype in (torch.int64, torch.bool) or (is_beside_image and not is_image(value))
        blends = angle % 90 and not is_mask
        return rotate(value, angle, InterpolationMode.BILINEAR if blends else InterpolationMode.NEAREST)

    return replaced(
        sample, {key: turned(key, each) for key, each in tensors.items() if each.dim() == 3 or each.shape in sizes}
    )
