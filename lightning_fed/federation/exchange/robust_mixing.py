"""Rows that meet under a robust rule instead of an average: at a server, or at every client of a gossip federation.

A block of columns of all rows travels at a time, so memory does not grow with the rows. Rules that look at distances
need two passes: one for the distances, one for the combination. Everything is added up in an order that does not depend
on who hosts whom, so results have the same bits on any number of ranks.

Shapes: N = clients, C = clients on this rank, K = rows that are combined, L = means of them, M = rows that have come,
P = numbers in a row, B = columns of a block.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from itertools import repeat, starmap

import numpy as np
import torch
from scipy.sparse import csr_array
from torch import Tensor

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.aggregation.robust import NO_DISTANCES, Known, RobustMix, squared_distances
from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.federation.exchange.mixing import messages_sent, travelling_columns
from lightning_fed.federation.plan.randomness import Stream, permutation
from lightning_fed.topology.mixing_matrix import Matrix, entries_of, with_diagonal

# What is computed at a time, which stays in a CPU's cache.
COLUMNS = 4096
PAIRS = 64
SERVER = -1
SAMPLE_MORE = "sample more clients per round, or lower the assumed number of Byzantine clients"


@dataclass(frozen=True)
class Gathering:
    """Rows that are combined.

    Attributes:
        members: whose rows, sorted client numbers ``[K]``.
        shares: how much each counts, float64 ``[K]``, of sum 1.
        receivers: for whom: clients of this rank that have all these rows, or the server.
    """

    members: np.ndarray
    shares: np.ndarray
    receivers: list[int]


@dataclass(frozen=True)
class Block:
    """Some columns of rows that have come.

    Attributes:
        columns: which.
        senders: whose rows, sorted.
        rows: ``[M, B]``, in that order.
    """

    columns: slice
    senders: np.ndarray
    rows: Tensor

    def places(self, clients: np.ndarray) -> Tensor:
        """Which of the rows are theirs, int64."""
        return torch.from_numpy(np.searchsorted(self.senders, clients)).to(self.rows.device)


Blocks = Callable[[], Iterator[Block]]
Key = tuple[int, int]  # what random numbers may depend on: the federation's seed, and the round or gossip step


@torch.no_grad()
def robust_average(rule: RobustMix, rows_CP: Tensor, weights_N: np.ndarray, exchange: Exchange, key: Key) -> Tensor:
    """What a server makes of the rows of all clients of non-zero weight, ``[P]``; a collective call.

    It counts as :meth:`Exchange.upload_mean` does.

    Raises:
        ValueError: if there are too few of them.
    """
    count_upload(rows_CP, np.flatnonzero(weights_N), exchange)
    return combined_row(rule, rows_CP, weights_N, exchange, key)


def count_upload(rows_CP: Tensor, members: np.ndarray, exchange: Exchange) -> None:
    """Count the bytes and the virtual time that some clients need to send their rows to a server."""
    exchange.sent_bytes[members] += rows_CP.shape[1] * rows_CP.element_size()
    if exchange.clock is not None and (message_bytes := exchange.message_bytes(rows_CP)):
        exchange.clock.uploaded(members, message_bytes)


@torch.no_grad()
def combined_row(rule: RobustMix, rows_CP: Tensor, weights_N: np.ndarray, exchange: Exchange, key: Key) -> Tensor:
    """The same, ``[P]``, without counting anything.

    Raises:
        ValueError: if there are too few rows.
    """
    members = np.flatnonzero(weights_N)
    rule.check(len(members), SAMPLE_MORE)
    gathering = Gathering(members, weights_N[members] / weights_N[members].sum(), [SERVER])
    result = rows_CP.new_empty(rows_CP.shape[1])
    for columns, vectors in combined(rule, [gathering], key, partial(uploaded, rows_CP, members, exchange)):
        result[columns] = vectors[SERVER]
    return result


@torch.no_grad()
def step_from_center(
    center_P: Tensor,
    coefficients: Callable[[np.ndarray], np.ndarray],
    rows_CP: Tensor,
    members: np.ndarray,
    exchange: Exchange,
) -> Tensor:
    """``v + sum_k c_k (x_k - v)`` over some clients' rows, ``[P]``; costs no bytes; a collective call.

    Args:
        center_P: v, equal on all ranks; the result has its dtype.
        coefficients: maps the squared distances ``||x_k - v||^2`` to the c_k, both float64 ``[K]``.
        rows_CP: of this rank's clients.
        members: whose rows, sorted ``[K]``.
        exchange: of this rank.
    """
    places = torch.arange(len(members), device=rows_CP.device)
    center = torch.full_like(places, len(members))
    squared, result = torch.zeros_like(places, dtype=torch.float64), torch.empty_like(center_P)
    for block in uploaded(rows_CP, members, exchange):
        for rows, v in zip(block.rows.split(COLUMNS, dim=1), center_P[block.columns].split(COLUMNS)):
            squared += squared_distances(torch.cat([rows.double(), v.double()[None]]), places, center)
    weights = coefficients(squared.cpu().numpy())[None]
    for block in uploaded(rows_CP, members, exchange):
        v = center_P[block.columns].double()
        result[block.columns] = v + linear_combinations(weights, block.rows.double() - v, places)[0]
    return result


@torch.no_grad()
def ordered_mean(rows_CP: Tensor, members: np.ndarray, exchange: Exchange) -> Tensor:
    """The mean of some clients' rows ``[P]``, added up in their order; costs no bytes; a collective call."""
    result, equal = rows_CP.new_empty(rows_CP.shape[1]), np.full((1, len(members)), 1 / len(members))
    for block in uploaded(rows_CP, members, exchange):
        result[block.columns] = linear_combinations(equal, block.rows.double(), block.places(members))[0]
    return result


@torch.no_grad()
def robust_mix_(
    rule: RobustMix, rows_CP: Tensor, weights_NN: Matrix, exchange: Exchange, key: Key, *, is_sampled: bool = False
) -> None:
    """One gossip step in place: each client combines its own row and its neighbours'; a collective call.

    It counts as :meth:`Exchange.mix_` does. Of the weights only matters which of them are 0. A client that hears of
    nobody keeps its row, as does one that hears of too few because the cohort ``is_sampled``.

    Raises:
        ValueError: if a client hears of others, but of too few.
    """
    support = support_of(weights_NN)
    heard = np.diff(support.indptr)
    if is_sampled and ((heard > 1) & (heard < rule.least)).any():
        rank_zero_warn(
            f"robust={rule!r} needs {rule.least} models, so a client with fewer neighbors in a round keeps its own. "
            "Use a topology of larger degree, or a larger cohort."
        )
    elif heard.max() > 1:
        rule.check(
            int(heard[heard > 1].min()),
            "use a topology of larger degree, or lower the assumed number of Byzantine neighbors",
        )
    exchange.sent_bytes += messages_sent(weights_NN) * rows_CP.shape[1] * rows_CP.element_size()
    if exchange.clock is not None and (message_bytes := exchange.message_bytes(rows_CP)):
        exchange.clock.mixed(weights_NN, message_bytes)
    gatherings = [each for each in neighbourhoods(support, exchange.clients) if len(each.members) >= rule.least]
    results = combined(rule, gatherings, key, lambda: starmap(Block, exchange.blocks_of(rows_CP, weights_NN)))
    for columns, vectors in results:
        for client, vector in vectors.items():
            rows_CP[client - exchange.clients.start, columns] = vector


def support_of(weights_NN: Matrix) -> csr_array:
    """Whose rows each client combines, as the entries of ``[N, N]``: those of its neighbours, and its own."""
    entries = entries_of(weights_NN)
    return with_diagonal(entries.where(entries.rows != entries.columns), np.ones(weights_NN.shape[0]))


def fewest_combined(weights_NN: Matrix) -> int:
    """Rows that the client with the fewest combines."""
    return int(np.diff(support_of(weights_NN).indptr).min())


def neighbourhoods(support_NN: csr_array, clients: range) -> list[Gathering]:
    """What some clients combine, once for all that combine the same rows; without those that hear of nobody."""
    found: dict[bytes, Gathering] = {}
    for client in clients:
        members = support_NN.indices[support_NN.indptr[client] : support_NN.indptr[client + 1]].astype(np.int64)
        equal = np.full(len(members), 1 / len(members))
        if len(members) > 1:
            found.setdefault(members.tobytes(), Gathering(members, equal, [])).receivers.append(client)
    return list(found.values())


# -------------------------------------------------------------------------------------------------------- combination


def combined(
    rule: RobustMix, gatherings: list[Gathering], key: Key, blocks: Blocks
) -> Iterator[tuple[slice, dict[int, Tensor]]]:
    """Block by block, what each receiver gets ``[B]``."""
    apart = distances(gatherings, blocks) if rule.needs_distances else repeat(NO_DISTANCES)
    tasks = [task for gathering, squared in zip(gatherings, apart) for task in planned(rule, gathering, squared, key)]
    for block in blocks():
        places = [block.places(gathering.members) for gathering, _ in tasks]
        vectors = {client: block.rows[0].clone() for gathering, _ in tasks for client in gathering.receivers}
        for start in range(0, block.rows.shape[1], COLUMNS):
            piece = slice(start, start + COLUMNS)
            rows = block.rows[:, piece]
            exact = rows if all(weights is None for _, weights in tasks) else rows.double()
            for (gathering, weights), theirs in zip(tasks, places):
                means = rows[theirs] if weights is None else linear_combinations(weights, exact, theirs)
                vector = rule.combine(means)
                for client in gathering.receivers:
                    vectors[client][piece] = vector
        yield block.columns, vectors


def planned(
    rule: RobustMix, gathering: Gathering, squared_KK: np.ndarray, key: Key
) -> Iterator[tuple[Gathering, np.ndarray | None]]:
    """For each receiver, or for all together if the rule does not ask whose result it is, the means' weights."""
    members = gathering.members
    known = Known(gathering.shares, permutation(len(members), Stream.ROBUST, *key).numpy(), squared_KK)
    if not rule.is_centered:
        yield gathering, rule.means(known)
        return
    for client in gathering.receivers:
        own = int(np.searchsorted(members, client))
        yield replace(gathering, receivers=[client]), rule.means(replace(known, own=own))


def linear_combinations(weights_LK: np.ndarray, rows_MB: Tensor, places_K: Tensor) -> Tensor:
    """``sum_k w_lk x_k``, float64 ``[L, B]``, one k after the other: a matrix product has an order of its own."""
    total = rows_MB.new_zeros((len(weights_LK), rows_MB.shape[1]))
    weights, places = torch.from_numpy(weights_LK).to(rows_MB.device), places_K.tolist()
    for k in np.flatnonzero(weights_LK.any(axis=0)).tolist():
        total += weights[:, k, None] * rows_MB[places[k]]
    return total


def distances(gatherings: list[Gathering], blocks: Blocks) -> list[np.ndarray]:
    """``||x_i - x_j||^2`` within each gathering, float64 ``[K, K]``; every pair is computed once."""
    if not gatherings:
        for _ in blocks():  # the other ranks need this one's rows
            pass
        return []
    base = 1 + max(int(gathering.members[-1]) for gathering in gatherings)
    codes = [np.add.outer(gathering.members * base, gathering.members) for gathering in gatherings]
    pairs = np.unique(np.concatenate([code[np.triu_indices(len(code), 1)] for code in codes]))
    totals = np.zeros(len(pairs))
    for block in blocks():
        left, right = block.places(pairs // base), block.places(pairs % base)
        sums = torch.zeros(len(pairs), dtype=torch.float64, device=block.rows.device)
        for piece in block.rows.split(COLUMNS, dim=1):
            rows = piece.double()
            for start in range(0, len(pairs), PAIRS):
                some = slice(start, start + PAIRS)
                sums[some] += squared_distances(rows, left[some], right[some])
        totals += sums.cpu().numpy()
    # A code on or below the diagonal is not among the pairs, and its value is discarded.
    upper = [np.triu(totals[np.minimum(np.searchsorted(pairs, code), len(pairs) - 1)], 1) for code in codes]
    return [half + half.T for half in upper]


# ---------------------------------------------------------------------------------------------------------- transport


def uploaded(rows_CP: Tensor, members: np.ndarray, exchange: Exchange) -> Iterator[Block]:
    """The rows of some clients, on every rank: as bytes, whose sum with the other ranks' zeros changes no bit."""
    here = np.flatnonzero(np.isin(exchange.present, members))
    places = np.searchsorted(members, exchange.present[here])
    for columns in travelling_columns(rows_CP, len(members)):
        mine = rows_CP[:, columns][torch.from_numpy(here).to(rows_CP.device)].view(torch.uint8)
        message = mine.new_zeros((len(members), mine.shape[1]))
        message[torch.from_numpy(places).to(message.device)] = mine
        yield Block(columns, members, exchange.sum(message).view(rows_CP.dtype))
