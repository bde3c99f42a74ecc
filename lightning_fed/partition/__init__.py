"""Partitioners, which assign the samples of a dataset to clients.

Shapes: S = samples, N = clients, K = classes.

A partitioner is called with the labels and returns disjoint arrays of sample indices, one per client. The result
depends only on the labels, the number of clients and the seed. To write your own, implement ``split``.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from os import PathLike
from pathlib import Path
from typing import Any, get_args

import numpy as np

from lightning_fed.checks import (
    check_arrays,
    check_choice,
    check_counts,
    check_flags,
    check_names,
    check_num_clients,
    check_numbers,
    given,
)
from lightning_fed.files.attributes import read_attribute
from lightning_fed.files.values import as_array, as_vector, one_per_sample
from lightning_fed.partition.domain_clients import deal_domains
from lightning_fed.partition.natural_clients import ClientOrder, NaturalShards, deal_groups

DRAWS = 1000
CAPPED_DRAWS = 20_000  # its published settings, such as 100 clients at alpha 0.05, succeed rarely
# What a client may still want of a class that its own draw left out, once the classes it prefers are used up.
FALLBACK_PREFERENCE = 1e-12


class Partitioner(ABC):
    """Deals the samples of a data set to clients.

    Attributes:
        needs_labels: whether the labels decide assigns samples to clients. If not, data without class labels can be
            partitioned too, with zeros for labels.
    """

    needs_labels = True

    def __call__(self, labels: np.ndarray, num_clients: int, seed: int) -> list[np.ndarray]:
        """Partition samples.

        Args:
            labels: integer class of each sample, ``[S]``.
            num_clients: N.
            seed: of the random draws, not negative.

        Returns:
            For each client its sample numbers, int64 and ascending; no sample is given twice.

        Raises:
            ValueError: if the samples do not suffice for this number of clients.
        """
        labels = as_vector(labels)
        if labels.ndim != 1:
            raise ValueError(f"labels have shape {labels.shape}, but a partition needs one class per sample, [S].")
        check_num_clients(num_clients)
        if seed < 0:
            raise ValueError(f"seed={seed} of the partition must not be negative.")
        parts = self.split(labels, num_clients, np.random.default_rng(seed))
        shards = [np.sort(np.asarray(part, dtype=np.int64)) for part in parts]
        return NaturalShards(shards, parts.ids, parts.size_order) if isinstance(parts, NaturalShards) else shards

    @abstractmethod
    def split(self, labels: np.ndarray, num_clients: int, draw: np.random.Generator) -> Sequence[np.ndarray]:
        """The sample indices of each client, in any order; takes every random number from ``draw``."""


class IID(Partitioner):
    """A random split into equal parts (sizes differ by one at most)."""

    needs_labels = False

    def split(self, labels: np.ndarray, num_clients: int, draw: np.random.Generator) -> list[np.ndarray]:
        return np.array_split(draw.permutation(len(labels)), num_clients)


class Dirichlet(Partitioner):
    """Label skew by Dirichlet draws. Three constructions share the name, and their results are not comparable.

    The default draws *per class over clients*: the samples of class k are cut in proportions ``p_k ~ Dir(alpha 1_N)``
    (Yurochkin et al. 2019; Li et al. 2022), so clients differ in size too, and every sample is used. The whole
    partition is drawn again until every client has ``min_samples``. The cuts are rounded down, as in the code of
    Yurochkin et al., so the last client gets at least one sample of nearly every class.

    ``capped=True`` is the split of NIID-Bench and PFLlib: classes are cut in the order of their labels, and a client
    that already has its even share of all samples gets nothing of the later ones. Clients then have more similar sizes
    and fewer classes. NIID-Bench also sets ``min_samples=10``.

    ``balanced=True`` draws *per client over classes* (Hsu, Qi, Brown 2019): client sizes are equal (within one), and
    each sample of client i is of a class drawn from ``q_i ~ Dir(alpha 1_K)``. A class that is used up is no longer
    drawn, so late samples follow ``q_i`` renormalised to what is left: every sample is used exactly once. Some
    published code refills a used-up class instead, and so repeats some samples and leaves out others.

    Args:
        alpha: concentration, above 0. Small: few classes per client; large: nearly IID.
        min_samples: samples that every client must have.
        balanced: equal client sizes; see above.
        capped: limit client sizes; see above.
    """

    def __init__(
        self, alpha: float = 0.3, min_samples: int = 1, balanced: bool = False, *, capped: bool = False
    ) -> None:
        check_concentration(alpha, min_samples)
        check_flags(balanced=balanced, capped=capped)
        if balanced and capped:
            raise ValueError("balanced=True and capped=True are different partitions. Set only one of them.")
        self.alpha = alpha
        self.min_samples = min_samples
        self.balanced = balanced
        self.capped = capped

    def split(self, labels: np.ndarray, num_clients: int, draw: np.random.Generator) -> list[np.ndarray]:
        class_sizes = np.unique(labels, return_counts=True)[1]
        deal = self._per_client if self.balanced else self._per_class
        counts_KN = deal(class_sizes, num_clients, draw)
        owner = np.tile(np.arange(num_clients), len(class_sizes)).repeat(counts_KN.ravel())
        order = shuffled_by_label(labels, draw)
        return [order[owner == client] for client in range(num_clients)]

    def _per_class(self, class_sizes: np.ndarray, num_clients: int, draw: np.random.Generator) -> np.ndarray:
        """Samples of each class for each client ``[K, N]``: each class is cut in its own proportions."""
        check_enough_samples(int(class_sizes.sum()), num_clients, self.alpha, self.min_samples)
        draws = CAPPED_DRAWS if self.capped and num_clients * len(class_sizes) <= 10_000 else DRAWS
        for _ in range(draws):
            counts_KN = np.zeros((len(class_sizes), num_clients), dtype=np.int64)
            is_open_N, sizes_N = np.ones(num_clients, dtype=bool), np.zeros(num_clients, dtype=np.int64)
            for counts_N, size in zip(counts_KN, class_sizes):
                # The proportions of the open clients, renormalized, are Dirichlet with the same alpha.
                counts_N[is_open_N] = cut(draw.dirichlet(np.full(is_open_N.sum(), self.alpha)), size)
                if self.capped:
                    sizes_N += counts_N
                    is_open_N = sizes_N * num_clients < class_sizes.sum()
            if counts_KN.sum(axis=0).min() >= self.min_samples:
                return counts_KN
        raise ValueError(
            f"in {draws} Dirichlet draws with alpha={self.alpha} over num_clients={num_clients} some client always had "
            f"fewer than min_samples={self.min_samples} of the {class_sizes.sum()} samples: raise alpha, lower "
            "num_clients or min_samples, or use balanced=True for clients of equal size."
        )

    def _per_client(self, class_sizes: np.ndarray, num_clients: int, draw: np.random.Generator) -> np.ndarray:
        """Samples of each class for each client ``[K, N]``: clients in random order take one sample at a time."""
        total = int(class_sizes.sum())
        if total // num_clients < self.min_samples:
            raise ValueError(
                f"{total} samples over num_clients={num_clients} clients of equal size are fewer than min_samples="
                f"{self.min_samples} each: lower num_clients or min_samples."
            )
        preferences_NK = draw.dirichlet(np.full(len(class_sizes), self.alpha), size=num_clients) + FALLBACK_PREFERENCE
        thresholds_NK = preferences_NK.cumsum(axis=1)
        left_K, counts_KN = class_sizes.copy(), np.zeros((len(class_sizes), num_clients), dtype=np.int64)
        for client, uniform in zip(draw.permutation(np.arange(total) % num_clients), draw.random(total)):
            thresholds = thresholds_NK[client]
            label = int(thresholds.searchsorted(uniform * thresholds[-1], side="right"))
            counts_KN[label, client] += 1
            left_K[label] -= 1
            if left_K[label] == 0:
                preferences_NK[:, label] = 0
                thresholds_NK = preferences_NK.cumsum(axis=1)
        return counts_KN


class Shards(Partitioner):
    """The pathological split (McMahan et al. 2017): samples sorted by label, cut into equal shards, a few per client.

    With 2 shards most clients see 2 classes.

    Args:
        shards_per_client: shards that each client gets, at random.
    """

    def __init__(self, shards_per_client: int = 2) -> None:
        check_counts(shards_per_client=shards_per_client)
        self.shards_per_client = shards_per_client

    def split(self, labels: np.ndarray, num_clients: int, draw: np.random.Generator) -> list[np.ndarray]:
        num_shards = num_clients * self.shards_per_client
        if num_shards > len(labels):
            raise ValueError(
                f"{len(labels)} samples cannot be cut into num_clients={num_clients} x shards_per_client="
                f"{self.shards_per_client} = {num_shards} shards: lower one of them."
            )
        shards = np.array_split(shuffled_by_label(labels, draw), num_shards)
        hands = draw.permutation(num_shards).reshape(num_clients, self.shards_per_client)
        return [np.concatenate([shards[shard] for shard in hand]) for hand in hands]


class ClassesPerClient(Partitioner):
    """Each client has exactly k classes, or the listed ones. A class is split evenly among the clients that have it.

    With a number, the classes are first assigned in turn until every client has one and every class has a client; the
    others are drawn at random. With at least as many clients as classes this is NIID-Bench's ``#C = k``.

    Args:
        classes: k, or one list of labels per client, such as ``[[0, 9], [1, 8]]``. Samples of classes that no list
            names are not used.
    """

    def __init__(self, classes: int | list[list[int]] = 2) -> None:
        if isinstance(classes, Mapping) and {*classes} == {*range(len(classes))}:
            classes = [classes[client] for client in range(len(classes))]
        if np.isscalar(classes) or not isinstance(classes, Iterable) or isinstance(classes, Mapping):
            check_counts(classes=classes)
        else:
            classes = [listed_classes(client, labels) for client, labels in enumerate(classes)]
            if not classes:
                raise ValueError("classes=[] lists no client. Give one list of labels per client, or a number.")
        self.classes: Any = classes

    def split(self, labels: np.ndarray, num_clients: int, draw: np.random.Generator) -> list[np.ndarray]:
        values_K, sizes_K = np.unique(labels, return_counts=True)
        if isinstance(self.classes, list):
            holds_KN = self._listed(self.classes, values_K, num_clients)
        else:
            holds_KN = self._drawn(self.classes, len(values_K), num_clients, draw)
        parts: list[list[np.ndarray]] = [[] for _ in range(num_clients)]
        by_class = np.split(shuffled_by_label(labels, draw), sizes_K.cumsum()[:-1])
        for value, samples, holders in zip(values_K, by_class, map(np.flatnonzero, holds_KN)):
            if len(samples) < len(holders):
                raise ValueError(
                    f"class {value} has {len(samples)} samples for {len(holders)} clients. Lower num_clients, or give "
                    "fewer clients this class."
                )
            for client, part in zip(holders, np.array_split(samples, max(len(holders), 1))):
                parts[client].append(part)
        return [np.concatenate(each) for each in parts]

    @staticmethod
    def _drawn(k: int, num_classes: int, num_clients: int, draw: np.random.Generator) -> np.ndarray:
        if not k <= num_classes <= k * num_clients:
            raise ValueError(
                f"num_clients={num_clients} with classes={k} each cannot hold exactly the {num_classes} classes of the "
                f"data. Set classes between {-(-num_classes // num_clients)} and {num_classes}, or list the classes."
            )
        priority_KN, turns = draw.random((num_classes, num_clients)), np.arange(max(num_classes, num_clients))
        priority_KN[turns % num_classes, turns % num_clients] = -1
        return np.asarray(priority_KN.argsort(axis=0).argsort(axis=0) < k)

    @staticmethod
    def _listed(classes: list[list[int]], values_K: np.ndarray, num_clients: int) -> np.ndarray:
        if len(classes) != num_clients:
            raise ValueError(f"classes has {len(classes)} lists, but num_clients={num_clients}. Give one per client.")
        for client, own in enumerate(classes):
            if unknown := sorted({*own} - {*values_K.tolist()}):
                raise ValueError(
                    f"classes[{client}] lists {unknown}, which no training sample has. Use labels of the data, which "
                    f"range from {values_K.min()} to {values_K.max()}."
                )
        return np.stack([np.isin(values_K, own) for own in classes], axis=1)


def listed_classes(client: int, labels: Any) -> list[int]:
    """One client's entry of ``ClassesPerClient(classes)`` as plain integers."""
    values = as_array(sorted(labels) if isinstance(labels, (set, frozenset)) else labels)
    if values.ndim != 1 or values.dtype.kind not in "iu" or not 0 < len(values) == len({*values.tolist()}):
        raise ValueError(
            f"classes[{client}]={labels!r} must be a list of distinct integer labels. Give one list per client, such "
            "as classes=[[0, 9], [1, 8]], or the number of classes per client."
        )
    return [*map(int, values)]


class QuantitySkew(Partitioner):
    """Clients of unequal size with the same mix of classes: sizes in proportions ``Dir(alpha 1_N)`` (Li et al. 2022).

    Args:
        alpha: concentration, above 0. Small: a few clients have nearly everything.
        min_samples: samples that every client must have; sizes are drawn again until they do.
    """

    needs_labels = False

    def __init__(self, alpha: float = 0.5, min_samples: int = 1) -> None:
        check_concentration(alpha, min_samples)
        self.alpha = alpha
        self.min_samples = min_samples

    def split(self, labels: np.ndarray, num_clients: int, draw: np.random.Generator) -> list[np.ndarray]:
        check_enough_samples(len(labels), num_clients, self.alpha, self.min_samples)
        for _ in range(DRAWS):
            sizes = cut(draw.dirichlet(np.full(num_clients, self.alpha)), len(labels))
            if sizes.min() >= self.min_samples:
                return np.split(draw.permutation(len(labels)), sizes.cumsum()[:-1])
        raise ValueError(
            f"in {DRAWS} draws of client sizes with alpha={self.alpha} over num_clients={num_clients} some client "
            f"always had fewer than min_samples={self.min_samples} of the {len(labels)} samples: raise alpha, or lower "
            "num_clients or min_samples."
        )


class ByAttribute(Partitioner):
    """Natural clients: samples that share an attribute (writer, hospital, device) stay together.

    With as many values as clients each client is one value, in sorted order: ids ``0 .. N-1`` keep their numbers, and
    ``site2`` comes before ``site10``. With more, whole groups are assigned, the largest first, each to the client that
    has the fewest samples so far.

    Args:
        attribute: the value of each training sample, in the order of the data set, ``[S]``: a list, array, tensor,
            pandas Series or mapping from sample indices; or a file, ``.npy`` or a CSV or Parquet table. For a
            column of the data themselves see :class:`ByColumn`.
        column: name, or position from 0, of the column in a file that has several; by default ``client``, or else
            ``site``, ``user``, ``writer``, ``hospital`` or ``speaker``, each also with ``_id``.
        order: ``"size"`` numbers the clients from the largest down instead.
    """

    needs_labels = False

    def __init__(
        self,
        attribute: list[int] | list[str] | str | Path,
        *,
        column: int | str | None = None,
        order: ClientOrder = "id",
    ) -> None:
        if not isinstance(attribute, (str, PathLike)):
            if not isinstance(attribute, Mapping):
                check_arrays(attribute=attribute)
            if column is not None:
                raise ValueError(f"column={column!r} applies only to a file. Pass that column as attribute instead.")
        if isinstance(column, str):
            check_names(column=column)
        else:
            check_counts(0, **given(column=column))
        check_choice("order", order, *get_args(ClientOrder))
        self.attribute = attribute
        self.column = column
        self.order = order

    def split(self, labels: np.ndarray, num_clients: int, draw: np.random.Generator) -> list[np.ndarray]:
        name, values, names = self._values(labels, num_clients)
        return deal_groups(name, values, num_clients, draw, order=self.order, names=names)

    def _values(self, labels: np.ndarray, num_clients: int) -> tuple[str, np.ndarray, list[str] | None]:
        """The attribute's name for errors, its value for each sample, and the ids if values are positions in them."""
        if isinstance(self.attribute, (str, PathLike)):
            name = f"the attribute file {str(self.attribute)!r}"
            values, names = read_attribute(Path(self.attribute), self.column, len(labels), num_clients)
        else:
            name, values, names = "attribute", one_per_sample("attribute", self.attribute), None
        if values.shape != labels.shape:
            raise ValueError(
                f"{name} has shape {values.shape}, but there are {len(labels)} training samples: give one value for "
                "each sample."
            )
        return name, values, names


class ByDomain(Partitioner):
    """Domain skew (Bai et al., ICLR 2024): a blend of clients with separate domains and an IID split.

    Without mixing, larger domains are divided among more clients; with more domains than clients, each goes whole to
    the smallest client. ``mixing`` is the fraction of every domain that is spread evenly over all clients instead.

    Args:
        attribute: the domain of each training sample, or a file; see :class:`ByAttribute`. None: its class.
        mixing: lambda in [0, 1].
        column: the column of the file; without ``attribute``, the column of the data that holds the domains.
    """

    def __init__(
        self,
        attribute: list[int] | list[str] | str | Path | None = None,
        *,
        mixing: float = 0.0,
        column: int | str | None = None,
    ) -> None:
        check_numbers("[0, 1]", mixing=mixing)
        if attribute is None:
            check_names(**given(column=column))
        self._source = None if attribute is None else ByAttribute(attribute, column=column)
        self.attribute, self.mixing, self.column = attribute, mixing, column
        self.needs_labels = attribute is None and column is None

    def split(self, labels: np.ndarray, num_clients: int, draw: np.random.Generator) -> list[np.ndarray]:
        domains = labels if self._source is None else self._source._values(labels, num_clients)[1]
        return deal_domains(domains, num_clients, self.mixing, draw)


class ByColumn(Partitioner):
    """Natural clients by a column of the data: samples with the same value stay together, as in :class:`ByAttribute`.

    A :class:`~lightning_fed.data.ClientDataModule` reads the column and hands it over in place of the labels.

    Args:
        column: its name, such as ``"writer"``.
        order: see :class:`ByAttribute`.
    """

    needs_labels = False

    def __init__(self, column: str, *, order: ClientOrder = "id") -> None:
        check_names(column=column)
        check_choice("order", order, *get_args(ClientOrder))
        self.column = column
        self.order = order

    def split(self, labels: np.ndarray, num_clients: int, draw: np.random.Generator) -> list[np.ndarray]:
        return deal_groups(f"column {self.column!r}", labels, num_clients, draw, order=self.order)


def label_counts(indices: Sequence[np.ndarray], labels: np.ndarray, num_classes: int) -> np.ndarray:
    """How many samples of each class each client holds.

    Args:
        indices: sample indices of each of N clients.
        labels: integer class of each sample, ``[S]``.
        num_classes: K.

    Returns:
        int64 ``[N, K]``.

    Raises:
        ValueError: if a label is not in ``0 .. num_classes - 1``.
    """
    if len(labels) and not (labels.min() >= 0 and labels.max() < num_classes):
        raise ValueError(
            f"labels range from {labels.min()} to {labels.max()}, but num_classes={num_classes} allows 0 .. "
            f"{num_classes - 1}."
        )
    return np.stack([np.bincount(labels[samples], minlength=num_classes) for samples in indices])


def shuffled_by_label(labels: np.ndarray, draw: np.random.Generator) -> np.ndarray:
    """All sample indices ``[S]``, sorted by label and in random order within a label."""
    order = draw.permutation(len(labels))
    return order[np.argsort(labels[order], kind="stable")]


def cut(proportions: np.ndarray, total: int) -> np.ndarray:
    """Divide ``total`` into whole numbers in these proportions, which sum to 1; int64, of the same shape."""
    edges = np.floor(proportions.cumsum() * total).astype(np.int64)
    edges[-1] = total
    return np.diff(np.minimum(edges, total), prepend=0)


def check_enough_samples(total: int, num_clients: int, alpha: float, min_samples: int) -> None:
    """Raise a ValueError, before any draw, if no partition can give every client ``min_samples``."""
    if total < num_clients * min_samples:
        raise ValueError(
            f"no draw with alpha={alpha} over num_clients={num_clients} can give every client min_samples="
            f"{min_samples} of the {total} samples: lower num_clients or min_samples."
        )


def check_concentration(alpha: float, min_samples: int) -> None:
    check_numbers("(0, inf)", alpha=alpha)
    check_counts(0, min_samples=min_samples)
