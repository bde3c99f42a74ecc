"""Natural clients: samples that share a value, such as a site, are assigned together."""

from __future__ import annotations

from collections.abc import Sequence
from heapq import heapreplace
from typing import Any, Literal
from unicodedata import normalize

import numpy as np

from lightning_fed.files.client_ids import NaturalShards, id_order

ClientOrder = Literal["id", "size"]


def count_groups(name: str, values: np.ndarray) -> int:
    """The number of distinct values ``[S]``.

    Raises:
        ValueError: if no two samples share a value, or two values are probably one id.
    """
    ids = [*map(str, dict.fromkeys(values.tolist()))]
    confirm = f"or confirm this with num_clients={len(ids)}"
    if len(ids) == len(values) > 1:
        raise ValueError(f"{name} would make each sample a client of its own. Choose another column, {confirm}.")
    spellings: dict[str, str] = {}
    for each in ids:
        if (other := spellings.setdefault(" ".join(normalize("NFKC", each).casefold().split()), each)) != each:
            raise ValueError(f"{name} would make {other!r} and {each!r} two clients. Use one spelling, {confirm}.")
    return len(ids)


def rows_by_value(values: np.ndarray) -> dict[Any, np.ndarray]:
    """The sample indices of each distinct value ``[S]``."""
    unique, sizes = np.unique(values, return_counts=True)
    return dict(zip(unique.tolist(), np.split(np.argsort(values, kind="stable"), sizes.cumsum()[:-1])))


def deal_groups(
    name: str,
    values: np.ndarray,
    num_clients: int,
    draw: np.random.Generator,
    *,
    order: ClientOrder = "id",
    names: Sequence[str] | None = None,
) -> list[np.ndarray]:
    """Assign groups of samples with the same value ``[S]`` to clients.

    With one group per client and ``order="id"``, clients are in the order of the values. Otherwise each group, the
    largest first, goes to the client with the fewest samples. With ``names``, values are positions in that list of ids.

    Raises:
        ValueError: naming the values, if there are fewer groups than clients.
    """
    unique, sizes = np.unique(values, return_counts=True)
    if len(sizes) < num_clients:
        raise ValueError(
            f"{name} has {len(sizes)} different values, too few for num_clients={num_clients}, because a group "
            f"is never split: set num_clients={len(sizes)} or lower."
        )
    shuffled = draw.permutation(len(sizes))
    largest_first = shuffled[np.argsort(-sizes[shuffled], kind="stable")]
    client_of_group = np.empty(len(sizes), dtype=np.int64)
    held = [(0, client) for client in range(num_clients)]  # a heap: the client with the fewest samples is on top
    for group in largest_first:
        samples, client = held[0]
        client_of_group[group] = client
        heapreplace(held, (samples + int(sizes[group]), client))
    owner = client_of_group.astype(np.min_scalar_type(num_clients))[unique.searchsorted(values)]
    shards = np.split(np.argsort(owner, kind="stable"), np.bincount(owner).cumsum()[:-1])
    if len(sizes) > num_clients:
        return shards
    ids = unique.tolist() if names is None else [names[value] for value in unique]
    groups = largest_first.tolist() if order == "size" else sorted(range(len(ids)), key=lambda at: id_order(ids[at]))
    ranks = client_of_group[groups]
    return NaturalShards((shards[rank] for rank in ranks), [ids[group] for group in groups], ranks.argsort().tolist())
