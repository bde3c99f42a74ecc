"""Label flipping, as a data poisoning attack or as label noise."""

from __future__ import annotations

from collections.abc import Mapping, Sequence, Set
from functools import cached_property
from typing import Any

import numpy as np
from torch.utils.data import Dataset

from lightning_fed._lightning import isolate_rng
from lightning_fed.checks import check_arrays, check_counts
from lightning_fed.data.federated_dataset import Numbering, check_samples
from lightning_fed.data.labels import label_position, scalar_columns
from lightning_fed.files.values import as_array


class LabelFlip(Dataset[Any]):
    """A data set in which some clients see the label ``num_classes - 1 - y`` where others see y.

    These clients train and mix like all others. Samples that they share with honest clients are flipped for them alone:
    sample indices from S on are their flipped copies, made when they are read.

    Args:
        source: a data set of S samples with ``client_indices``, for example ``DigitsDataModule().train_dataset``. A
            sample is a tuple or list whose last element is the label, ``(x, y, index)``, or a mapping with a
            ``"label"`` or ``"labels"``.
        clients: the clients whose labels are flipped.
        num_classes: K; labels are 0 .. K - 1.

    Attributes:
        client_indices: list of N int64 arrays.
        client_eval_indices: those of ``source``, whose labels stay as they are; None if clients hold out nothing.

    Raises:
        ValueError: if ``source`` is not partitioned, or a client index is out of range.
    """

    def __init__(self, source: Dataset[Any], clients: Sequence[int] | Set[int], num_classes: int) -> None:
        check_counts(2, num_classes=num_classes)
        check_samples(source=source)
        if not isinstance(clients, Set):
            check_arrays(clients=clients)
        clients = as_array(clients).tolist()
        indices = getattr(source, "client_indices", None)
        if indices is None:
            raise ValueError(
                f"source={type(source).__name__} is not partitioned (no client_indices): wrap it in a "
                "FederatedDataset first."
            )
        known = range(len(indices))
        if not len(clients) or len(set(clients)) < len(clients) or any(client not in known for client in clients):
            raise ValueError(
                f"clients={clients!r} must be some of the {len(known)} clients 0 .. {len(known) - 1}, each once."
            )
        self.source: Any = source
        self.num_classes = num_classes
        self._clients = clients
        self._index_copies()

    @property
    def by_size(self) -> Numbering | None:
        """That of ``source``; see :class:`FederatedDataset`."""
        return getattr(self.source, "by_size", None)

    def number_by_size(self, enabled: bool) -> None:
        """See :meth:`FederatedDataset.number_by_size`."""
        if self.by_size is not None:
            self.source.number_by_size(enabled)
            self._index_copies()

    def _index_copies(self) -> None:
        source, clients = self.source, self._clients
        self.client_indices = [np.asarray(shard, dtype=np.int64) for shard in source.client_indices]
        self.client_eval_indices = getattr(source, "client_eval_indices", None)
        self._source_ids = getattr(source, "client_ids", None)  # for evaluation data; settings use client numbers
        self._originals = np.concatenate([self.client_indices[client] for client in clients])
        start = self._size = len(source)
        for client in clients:
            stop = start + len(self.client_indices[client])
            self.client_indices[client] = np.arange(start, stop)
            start = stop

    def __len__(self) -> int:
        return self._size + len(self._originals)

    def __getitem__(self, index: int) -> Any:
        if index < self._size:
            return self.source[index]
        return self._flipped(self.source[int(self._originals[index - self._size])])

    def _flipped(self, sample: Any) -> Any:
        if isinstance(sample, Mapping):
            name = "label" if "label" in sample else "labels"
            return {**sample, name: self.num_classes - 1 - sample[name]}
        elements, place = list(sample), self._label_position if len(sample) > 2 else -1
        is_boolean = self.num_classes == 2 and str(getattr(elements[place], "dtype", "")) == "torch.bool"
        elements[place] = ~elements[place] if is_boolean else self.num_classes - 1 - elements[place]
        return tuple(elements)

    @cached_property
    def _label_position(self) -> int:
        """Found in more samples than there are classes, so that a label must repeat."""
        count = min(self._size, self.num_classes + 64)
        with isolate_rng(include_cuda=False):
            columns = scalar_columns(self.source[index * self._size // count] for index in range(count))
        return label_position(columns, "source")
