"""Divides each client's samples into those to train on and those to evaluate on. S = samples, P = persons."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

Parts = tuple[list[np.ndarray], list[np.ndarray]]


def split_at_random(shards: Sequence[np.ndarray], fraction: float, seed: int) -> Parts:
    """The training and held-out samples of each client, whatever the samples contain."""
    orders = [np.random.default_rng([seed, client]).permutation(shard) for client, shard in enumerate(shards)]
    parts = [np.split(order, [_count(fraction, len(order))]) for order in orders]
    return [np.sort(kept) for _, kept in parts], [np.sort(held_out) for held_out, _ in parts]


def split_by_person(
    shards: Sequence[np.ndarray], fraction: float, seed: int, persons: np.ndarray | None, classes: np.ndarray | None
) -> Parts:
    """Hold out a fraction of each client's persons, stratified by class.

    A person is on the same side at all clients. Every client and every class keeps a training sample.

    Args:
        shards: the samples of each client.
        fraction: to hold out.
        seed: of the random choice.
        persons: of each sample, numbered from 0, ``[S]``; None if each sample is one.
        classes: of each sample, numbered from 0, ``[S]``; None not to stratify.
    """
    from sklearn.model_selection import ShuffleSplit

    samples = np.concatenate(shards)
    persons = np.arange(samples.max() + 1) if persons is None else persons
    classes = np.zeros_like(persons) if classes is None else classes
    strata = _rarest_classes(persons[samples], classes[samples])
    is_held_out, is_assigned = np.zeros((2, len(strata)), dtype=bool)
    draw = np.random.RandomState(np.random.MT19937(seed))
    # StratifiedShuffleSplit rejects a class of one, and rounds a rare class down at every small client. So the counts
    # are chosen here, and rounding errors carry over to the next client.
    owed = np.zeros(strata.max() + 1)
    for shard in sorted(shards, key=len):
        own = np.unique(persons[shard])
        free = own[~is_assigned[own]]
        sizes = np.bincount(strata[free], minlength=len(owed))
        total = np.clip(_count(fraction, len(own)) - is_held_out[own].sum(), 0, len(free))
        owed += total * sizes / max(len(free), 1)
        counts = _apportion(total, owed, sizes)
        owed -= counts
        for stratum in np.flatnonzero(counts):
            members = free[strata[free] == stratum]
            if counts[stratum] < len(members):
                splitter = ShuffleSplit(1, test_size=int(counts[stratum]), random_state=draw)
                members = members[next(splitter.split(members))[1]]
            is_held_out[members] = True
        is_assigned[own] = True
    is_trained = ~is_held_out[persons[samples]]
    untrained = np.setdiff1d(classes[samples], classes[samples[is_trained]])
    for rows in (*shards, *(samples[classes[samples] == each] for each in untrained)):
        if is_held_out[persons[rows]].all():
            is_held_out[persons[rows[:1]]] = False
    sides = [(shard, is_held_out[persons[shard]]) for shard in map(np.sort, shards)]
    return [shard[~side] for shard, side in sides], [shard[side] for shard, side in sides]


def _count(fraction: float, size: int) -> int:
    return max(min(round(fraction * size), size - 1), 0)


def _rarest_classes(persons: np.ndarray, classes: np.ndarray) -> np.ndarray:
    """The rarest class of each person ``[P]``, with classes numbered from the most frequent."""
    ranks = np.argsort(-np.bincount(classes), kind="stable").argsort()
    rarest = np.zeros(persons.max() + 1, dtype=np.int64)
    np.maximum.at(rarest, persons, ranks[classes])
    return rarest


def _apportion(total: int, shares: np.ndarray, limits: np.ndarray) -> np.ndarray:
    """Counts near the shares and within the limits that add up to ``total``, by largest remainder."""
    owners = np.repeat(np.arange(len(limits)), limits)
    remainders = shares[owners] - (np.arange(len(owners)) - owners.searchsorted(owners))
    return np.bincount(owners[np.argsort(-remainders, kind="stable")[:total]], minlength=len(limits))
