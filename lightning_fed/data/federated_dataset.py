"""A dataset with an assignment of samples to clients."""

from __future__ import annotations

import warnings
from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np
from torch.utils.data import ConcatDataset, Dataset

from lightning_fed.checks import check_arrays, given
from lightning_fed.data.labels import labels_of, one_for_each
from lightning_fed.files.client_ids import NaturalShards
from lightning_fed.files.values import as_array, in_client_order

Indices = Sequence[Any] | Mapping[Any, Any]


class Numbering(NamedTuple):
    """One order of the clients: their training samples, held-out samples and ids."""

    indices: list[np.ndarray]
    eval_indices: list[np.ndarray] | None
    ids: list[Any] | None


class FederatedDataset(Dataset[Any]):
    """A map-style data set and the sample indices of each client; samples pass through unchanged.

    A strategy trains client i on ``client_indices[i]``. Clients may share samples, and some may belong to nobody.

    Args:
        dataset: any map-style data set, of S samples.
        client_indices: for each of N clients, the indices of its training samples, in ``0 .. S-1``; or a mapping
            from client ids to them, which is taken in the sorted order of the ids.
        client_eval_indices: for each client, samples of the same data set on which its own model is evaluated; None if
            clients hold out nothing.
        eval_dataset: the same samples in the same order without random augmentation; held-out samples are read from it.
            None: from ``dataset``.
        labels: the integer class of each sample, ``[S]``. None: found by :func:`labels_of`, when needed.

    Attributes:
        client_indices: list of N int64 arrays.
        client_eval_indices: list of N int64 arrays, or None.
        client_ids: the id of each client, if a mapping or a partition into natural clients gave them; otherwise None.
        by_size: natural clients as earlier checkpoints number them, for :meth:`number_by_size`; None if that is
            the same order, and for other clients.

    Raises:
        ValueError: if an index is out of range or not an integer, the numbers of clients differ, the two data sets
            differ in length, or there is not one integer label for each sample.
    """

    client_eval_indices: list[np.ndarray] | None = None
    client_ids: list[Any] | None = None
    by_size: Numbering | None = None
    _by_id: Numbering | None = None  # while the clients are numbered by size
    _is_split_by_column = False  # by a data module, with the client column of its training set

    def __init__(
        self,
        dataset: Dataset[Any],
        client_indices: Indices,
        client_eval_indices: Indices | None = None,
        eval_dataset: Dataset[Any] | None = None,
        labels: np.ndarray | None = None,
    ) -> None:
        check_samples(dataset=dataset, **given(eval_dataset=eval_dataset))
        self.dataset = dataset
        self._labels = None if labels is None else one_for_each(labels, len(self))
        self.client_indices = checked_indices("client_indices", client_indices, len(self))
        self._eval_dataset: Dataset[Any] | None = None
        if client_eval_indices is not None:
            self._hold_out(client_eval_indices, eval_dataset)
        if isinstance(client_indices, Mapping):
            self.client_ids = in_client_order({key: key for key in client_indices})
            if isinstance(client_eval_indices, Mapping) and client_eval_indices.keys() != client_indices.keys():
                raise ValueError("client_eval_indices and client_indices have different keys. Use the same client ids.")
            if isinstance(client_eval_indices, Sequence) and self.client_ids != [*client_indices]:
                warnings.warn(
                    "A list of client_eval_indices follows the sorted ids, not the order of client_indices. Pass a "
                    "dict with the same keys.",
                    stacklevel=2,
                )
        elif isinstance(client_indices, NaturalShards) and len(client_indices) == len(client_indices.ids):
            self.client_ids, order, held_out = client_indices.ids, client_indices.size_order, self.client_eval_indices
            by_size = Numbering(
                [self.client_indices[client] for client in order],
                held_out and [held_out[client] for client in order],
                [self.client_ids[client] for client in order],
            )
            self.by_size = None if client_indices.is_in_size_order else by_size

    def _hold_out(self, indices: Indices, eval_dataset: Dataset[Any] | None) -> None:
        self.client_eval_indices = checked_indices("client_eval_indices", indices, len(self))
        if len(self.client_eval_indices) != len(self.client_indices):
            raise ValueError(
                f"client_eval_indices are for {len(self.client_eval_indices)} clients, but client_indices for "
                f"{len(self.client_indices)}: give every client an array, empty if it holds out nothing."
            )
        if eval_dataset is not None:
            if (size := len(eval_dataset)) != len(self):  # type: ignore[arg-type]
                raise ValueError(f"eval_dataset has {size} samples, but dataset {len(self)}: they must correspond.")
            self._eval_dataset = eval_dataset
            self._held_out = np.zeros(len(self), dtype=bool)
            self._held_out[np.concatenate(self.client_eval_indices)] = True

    def number_by_size(self, enabled: bool) -> None:
        """Number natural clients by size, or by id again; a strategy calls this to match its checkpoint."""
        numbering = self.by_size if enabled else self._by_id
        if numbering is None or enabled == (self._by_id is not None):
            return
        self._by_id = Numbering(self.client_indices, self.client_eval_indices, self.client_ids) if enabled else None
        self.client_indices, held_out, self.client_ids = numbering
        if held_out is not None:
            self._hold_out(held_out, self._eval_dataset)

    @cached_property
    def labels(self) -> np.ndarray:
        """The class of each sample, int64 ``[S]``."""
        return labels_of(self.dataset) if self._labels is None else self._labels

    def __len__(self) -> int:
        return len(self.dataset)  # type: ignore[arg-type]

    def __getitem__(self, index: int) -> Any:
        if self._eval_dataset is not None and self._held_out[index]:
            return self._eval_dataset[index]
        return self.dataset[index]

    def __getitems__(self, indices: list[int]) -> Any:
        """A minibatch at once, where the data set can: a table of HuggingFace is read ten times as fast."""
        is_overridden = type(self).__getitem__ is not FederatedDataset.__getitem__
        if not is_overridden and self._eval_dataset is None and hasattr(self.dataset, "__getitems__"):
            return self.dataset.__getitems__(indices)
        return [self[index] for index in indices]


def unwrapped(dataset: Any) -> Any:
    """The dataset inside a ``FederatedDataset`` that passes its samples on unchanged; any other dataset itself."""
    readers = "__getitem__", "__getitems__"
    is_plain = all(getattr(type(dataset), name, None) is getattr(FederatedDataset, name) for name in readers)
    return dataset.dataset if is_plain else dataset


def owner_of(dataset: Any, name: str) -> Any:
    """The dataset or datasets inside a ``FederatedDataset`` if only they have the attribute; otherwise itself."""
    if not isinstance(dataset, FederatedDataset) or name in dir(dataset):
        return dataset
    inner = dataset.dataset
    if (
        type(inner) is ConcatDataset
        and not hasattr(inner, name)
        and all(hasattr(each, name) for each in inner.datasets)
    ):
        from lightning_fed.data.each_client import EachClient

        return EachClient(inner.datasets)
    return inner if hasattr(inner, name) else dataset


def check_samples(**datasets: Any) -> None:
    """Reject a value that is not a data set whose samples have numbers.

    Raises:
        ValueError: naming the setting and its value.
    """
    for name, dataset in datasets.items():
        if isinstance(dataset, Mapping):
            parts = ", ".join(map(str, [*dataset][:10]))
            raise ValueError(f"{name} is a {type(dataset).__name__} of several data sets: pass one of {parts}.")
        if isinstance(dataset, str) or not (hasattr(dataset, "__getitem__") and hasattr(dataset, "__len__")):
            shown = repr(dataset) if dataset is None or np.isscalar(dataset) else f"<{type(dataset).__name__}>"
            raise ValueError(f"{name}={shown} must be a map-style dataset with __len__ and __getitem__.")


def checked_indices(name: str, indices: Indices, size: int) -> list[np.ndarray]:
    """Copies of each client's sample indices as int64 arrays; refuses numbers outside ``0 .. size-1``."""
    checked = []
    if isinstance(indices, Mapping):
        indices = in_client_order(indices)
    check_arrays(**{name: indices})
    for client, samples in enumerate(indices):
        array = as_array(samples)
        if array.ndim == 0:
            raise ValueError(f"{name}[{client}]={samples!r} must list sample indices.")
        if array.ndim != 1 or (array.size and array.dtype.kind not in "iu"):
            raise ValueError(
                f"{name}[{client}] has shape {array.shape} and type {array.dtype}, but must list sample indices."
            )
        if array.size and not (array.min() >= 0 and array.max() < size):
            raise ValueError(
                f"{name}[{client}] holds sample indices {array.min()} .. {array.max()}, but the data set has {size} "
                f"samples (0 .. {size - 1}): partition the labels of this data set."
            )
        checked.append(array.astype(np.int64))
    return checked
