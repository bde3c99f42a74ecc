"""How many minibatches and samples the clients of a source have, which is all that the round plan needs."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, TypedDict

from lightning_fed._lightning import rank_zero_info, rank_zero_warn
from lightning_fed.federation.plan.sources.loaders import length_of, samples_of

if TYPE_CHECKING:
    from lightning_fed.federation.plan.sources.feed import Feed

MIN_COUNTED, MAX_COUNTED = 1_000, 50_000  # minibatches after which a stream may, and does, count as endless
ENDLESS = 1 << 30  # minibatches per pass of a client whose stream has no known end


class Size(TypedDict):
    """The size of a source, as plain values.

    Attributes:
        per_pass: minibatches of the loader; None if unknown.
        batches: minibatches per local epoch of each of its clients.
        samples: of each of its clients; None if unknown.
        is_truncated: ``limit_train_batches`` ends each pass early.
    """

    per_pass: int | None
    batches: list[int]
    samples: list[int] | None
    is_truncated: bool


@dataclass(frozen=True)
class Horizon:
    """What bounds the reading of a stream, in minibatches per client.

    Attributes:
        needs_length: rounds or epochs are defined as passes over the data.
        per_epoch: from ``limit_train_batches``.
        per_fit: from ``max_steps``.
    """

    needs_length: bool
    per_epoch: int | None
    per_fit: int | None


ABSENT = Size(per_pass=1, batches=[1], samples=[1], is_truncated=False)  # stands for a site that has not started


def measure(feed: Feed, horizon: Horizon, budget: int, run: Callable[..., list[int]]) -> Size:
    """Take the size from the loader, or count its minibatches through ``run`` and keep up to ``budget`` bytes of them.

    Raises:
        ValueError: if a client has no minibatch, or a stream is endless and nothing ends a round.
    """
    source, clients, replicas = feed.source, len(feed.clients), feed.work.ranks_per_client
    length, counted = length_of(source.loader), None
    if length is not None and length >= ENDLESS:  # such as sys.maxsize
        length = None
    if length is None and source.first_digest() is None:
        length = 0
    if length is None and horizon.needs_length:
        bound = horizon.per_epoch or horizon.per_fit or MAX_COUNTED
        limit = min(max(bound * clients * replicas + 1, 0 if horizon.per_epoch else MIN_COUNTED), MAX_COUNTED)
        if feed.clients.start == 0:
            rank_zero_info(
                f"Counting up to {limit} minibatches of {source.name}. To skip this, give the dataset a __len__, or "
                "set local_steps and an integer rounds_per_epoch."
            )
        counted = run(source.count, limit, budget)
        length = len(counted) if len(counted) < limit else None
    if length is None:
        batches = [endless_length(feed, horizon)] * clients
        return Size(per_pass=None, batches=batches, samples=None, is_truncated=horizon.per_epoch is not None)
    if length == 1 and clients > 1:  # each client reads a pass of its own
        size = counted[0] if counted else samples_of(source.loader) or 1
        return Size(per_pass=1, batches=[1] * clients, samples=[size] * clients, is_truncated=False)
    batches = [len(range(client, math.ceil(length / replicas), clients)) for client in range(clients)]
    if 0 in batches:
        raise ValueError(
            f"client {feed.clients[batches.index(0)]} has no training data: {source.name} "
            f"{f'has only {length} minibatches' if length else 'is empty'}. Add data, lower batch_size, set "
            "drop_last=False, or use fewer clients."
        )
    if counted is None:
        return Size(per_pass=length, batches=batches, samples=declared_samples(feed, length), is_truncated=False)
    samples = [0] * clients
    for index, size in enumerate(counted):
        samples[index // replicas % clients] += size
    return Size(per_pass=length, batches=batches, samples=samples, is_truncated=False)


def declared_samples(feed: Feed, length: int) -> list[int]:
    """Each client's samples, without reading; minibatches of unknown size count as equally large."""
    loader, clients, replicas = feed.source.loader, len(feed.clients), feed.work.ranks_per_client
    total, batch_size = samples_of(loader), getattr(loader, "batch_size", None)
    if total and clients == 1:
        return [total]
    size = batch_size if isinstance(batch_size, int) else max(1, (total or 0) // length)
    lanes = [len(range(lane, length, clients * replicas)) for lane in range(clients * replicas)]
    samples = [size * sum(lanes[client * replicas : (client + 1) * replicas]) for client in range(clients)]
    if total and 0 < length * size - total < size:  # the last minibatch is smaller
        samples[(length - 1) // replicas % clients] -= length * size - total
    return samples


def endless_length(feed: Feed, horizon: Horizon) -> int:
    """The minibatches that count as one pass of a client over a stream with no known end."""
    if not horizon.needs_length:
        return ENDLESS
    if horizon.per_epoch is not None:
        return horizon.per_epoch
    has_steps = feed.work.local_steps is not None
    if horizon.per_fit is None:
        what, fix = ("an epoch", "max_steps") if has_steps else ("a round", "local_steps in the strategy")
        raise ValueError(
            f"client {feed.clients[0]} would never finish {what}: {feed.source.name} did not end within "
            f"{MAX_COUNTED} minibatches. Set {fix} or an integer limit_train_batches, or give a finite dataset a "
            "__len__."
        )
    if has_steps:
        return ENDLESS
    rank_zero_warn(
        f"No end of {feed.source.name} was found, so a round lasts until max_steps and the clients communicate only "
        "once. Set local_steps in the strategy."
    )
    return horizon.per_fit
