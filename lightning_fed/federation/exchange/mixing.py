"""What each rank does for ``X <- W X``: whose rows it sends, receives and combines, planned once for each matrix W.

Shapes: N = clients of the federation, C = those on this rank, H = remote clients whose rows this rank needs.
"""

from __future__ import annotations

import warnings
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import embedding_bag

from lightning_fed.federation.plan.layout import Layout
from lightning_fed.module_state.precision import state_dtype
from lightning_fed.topology.mixing_matrix import Entries, Matrix, entries_of

# What is mixed at a time, a block of columns of all rows: little beside the rows, and in a CPU cache.
BLOCK_BYTES = 2**20
COLUMNS_PER_BLOCK = 64, 4096  # at least and at most
# On a GPU each block costs kernel launches, so blocks are limited only by their temporary memory.
GPU_BLOCK_BYTES = 64 * 2**20
# What travels at a time of all clients' rows, where each of them is looked at.
TRAVEL_BYTES = 16 * 2**20
# The sparse kernel is faster below this density, and gives the same bits whichever rows a rank asks for; for few
# clients that is worth its price at any density.
SPARSE_DENSITY = 0.3
SPARSE_CLIENTS = 32
# Where that kernel is missing, a sparse graph of more clients is mixed by gathering rows.
DENSE_CLIENTS = 2048


@dataclass
class GatheredProduct:
    """A CSR matrix whose product with a dense one works on any device and in any float dtype."""

    starts: Tensor
    columns: Tensor
    values: Tensor

    def __matmul__(self, rows: Tensor) -> Tensor:
        return embedding_bag(self.columns, rows, self.starts[:-1], mode="sum", per_sample_weights=self.values)


@dataclass
class MixingPlan:
    """What one rank does for ``X <- W X``: whose rows it sends, receives and combines.

    Attributes:
        weights: float ``[C, H_before + C + H_after]``, dense or sparse. Columns are in the order of client numbers on
            every layout. The sparse kernel (on CPU: up to 32 clients, or few neighbours) adds up in that order, so
            there the result is the same to the bit on any number of ranks; a dense product chooses its own order.
        send: for each peer host, the local row numbers that it needs.
        own: float ``[C, 1]``, the weight of each client's own row.
        receive: for each peer host, in order, how many rows come from it (in client order).
        before: how many of the received rows come from lower hosts.
        columns: int64, whose rows the columns of ``weights`` are: clients of other hosts that are needed, and all of
            this host's.
        sent_rows: int64 ``[N]``, rows that each client sends to other clients (on any rank).
        reaches_everyone: whether each client needs the rows of all.
        most_remote: the largest number of rows that any host receives; the same on every rank.
    """

    weights: Tensor | GatheredProduct
    own: Tensor
    send: dict[int, Tensor]
    receive: dict[int, int]
    before: int
    columns: list[int]
    sent_rows: np.ndarray
    reaches_everyone: bool
    most_remote: int = 0


def plan_mixing(weights_NN: Matrix, layout: Layout, host: int, matrix: Tensor) -> MixingPlan:
    """Work out one rank's part of a dense or sparse mixing matrix; see :class:`MixingPlan`."""
    entries, num_clients = entries_of(weights_NN), layout.num_clients
    hosts = [layout.clients_of(peer) for peer in range(layout.num_hosts)]
    rows_of_host = [slice(*np.searchsorted(entries.rows, (clients.start, clients.stop))) for clients in hosts]
    needed = [np.unique(entries.columns[rows]) for rows in rows_of_host]
    mine = hosts[host]
    send, receive = {}, {}
    for peer, theirs in enumerate(hosts):
        if peer != host and len(wanted := among(needed[host], theirs)):
            receive[peer] = len(wanted)
        if peer != host and len(given := among(needed[peer], mine)):
            send[peer] = torch.from_numpy(given - mine.start).to(matrix.device, non_blocking=True)
    columns = np.union1d(needed[host], np.arange(mine.start, mine.stop))
    rows, senders, values = (each[rows_of_host[host]] for each in entries)
    local = Entries(rows - mine.start, np.searchsorted(columns, senders), values)
    # Decided by all of W, not by this rank's part of it: one kernel on every layout.
    density = len(entries.values) / num_clients**2
    own = torch.from_numpy(np.ravel(weights_NN.diagonal())[mine.start : mine.stop].copy())
    return MixingPlan(
        weights=local_weights(local, (len(mine), len(columns)), num_clients, density, matrix),
        own=own.to(matrix, non_blocking=True).unsqueeze(1),
        send=send,
        receive=receive,
        before=sum(count for peer, count in receive.items() if peer < host),
        columns=columns.tolist(),
        sent_rows=messages_sent(weights_NN),
        reaches_everyone=density == 1,
        most_remote=max(len(clients) - len(among(clients, own)) for clients, own in zip(needed, hosts)),
    )


def among(clients: np.ndarray, some: range) -> np.ndarray:
    """Those of the sorted clients that lie in a range."""
    return clients[slice(*np.searchsorted(clients, (some.start, some.stop)))]


def local_weights(
    entries: Entries, shape: tuple[int, int], num_clients: int, density: float, like: Tensor
) -> Tensor | GatheredProduct:
    """A rank's part of W, in the form that multiplies best with rows like these."""
    if not like.is_floating_point():  # packed messages are only sent
        return like.new_empty(0)
    like, has_kernel = like.new_empty(0, dtype=state_dtype(like)), like.is_cpu
    is_sparse = num_clients <= SPARSE_CLIENTS or density <= SPARSE_DENSITY
    if not (is_sparse and (has_kernel or num_clients > DENSE_CLIENTS)):
        dense = np.zeros(shape)
        dense[entries.rows, entries.columns] = entries.values
        return torch.from_numpy(dense).to(like, non_blocking=True)
    indices = np.searchsorted(entries.rows, np.arange(shape[0] + 1)), entries.columns
    starts, columns = (torch.from_numpy(each).to(like.device, non_blocking=True) for each in indices)
    values = torch.tensor(entries.values).to(like, non_blocking=True)
    if not has_kernel:
        return GatheredProduct(starts, columns, values)
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Sparse CSR tensor support is in beta")
        return torch.sparse_csr_tensor(starts, columns, values, shape, check_invariants=False)


def messages_sent(support_NN: Matrix) -> np.ndarray:
    """How many other clients each client sends to, int64 ``[N]``."""
    if isinstance(support_NN, np.ndarray):
        return np.ravel(np.count_nonzero(support_NN, axis=0)) - (np.diag(support_NN) != 0)
    receivers, senders, _ = entries_of(support_NN)
    return np.bincount(senders[receivers != senders], minlength=support_NN.shape[0])


@contextmanager
def full_precision_matmul(device: torch.device) -> Iterator[None]:
    """Keep TF32 out of averaging, whatever the user chose for training: ten bits of mantissa would not conserve W."""
    matmul = torch.backends.cuda.matmul
    with ExitStack() as restore:
        if device.type == "cuda" and matmul.fp32_precision == "tf32":  # reading allow_tf32 raises once this is set
            matmul.fp32_precision = "none"
            is_inherited = matmul.fp32_precision == "tf32"  # from torch.backends.fp32_precision
            restore.callback(setattr, matmul, "fp32_precision", "none" if is_inherited else "tf32")
            matmul.fp32_precision = "ieee"
        yield


def travelling_columns(rows_CP: Tensor, senders: int) -> Iterator[slice]:
    """The columns of a row, as many at a time as may travel of all senders' rows."""
    step = COLUMNS_PER_BLOCK[1]
    width = max(TRAVEL_BYTES // (rows_CP.element_size() * senders * step), 1) * step
    for start in range(0, rows_CP.shape[1], width):
        yield slice(start, min(start + width, rows_CP.shape[1]))


def summed_columns(rows_CP: Tensor, *, block_bytes: int | None = None) -> list[slice]:
    """The columns of a row, as many at a time as are summed in float64; at least one slice."""
    width = (block_bytes or (BLOCK_BYTES if rows_CP.is_cpu else GPU_BLOCK_BYTES)) // torch.float64.itemsize
    return [slice(start, start + width) for start in range(0, max(rows_CP.shape[1], 1), width)]


def plan_pairs(pairs: Sequence[tuple[int, int]], layout: Layout, host: int, rows_CP: Tensor) -> MixingPlan:
    """Whose rows one rank sends and receives so that both clients of each pair have the other's.

    Rows that come are in the order of ``columns``: by host, then as the pairs are. The plan has no ``sent_rows``, so
    that its cost does not depend on the number of clients.
    """
    mine = layout.clients_of(host)
    across: dict[int, list[tuple[int, int]]] = {}
    for one, other in pairs:
        if (one in mine) != (other in mine):
            own, remote = (one, other) if one in mine else (other, one)
            across.setdefault(layout.host_of_client(remote), []).append((own, remote))
    send = {peer: torch.tensor([own - mine.start for own, _ in across[peer]]) for peer in sorted(across)}
    send = {peer: slots.to(rows_CP.device, non_blocking=True) for peer, slots in send.items()}
    receive = {peer: len(across[peer]) for peer in sorted(across)}
    columns = [remote for peer in sorted(across) for _, remote in across[peer]]
    nothing = rows_CP.new_empty(0)
    return MixingPlan(nothing, nothing, send, receive, 0, columns, np.empty(0, dtype=np.int64), reaches_everyone=False)


def columns_per_block(rows_CP: Tensor) -> int:
    """How many columns to mix at a time."""
    column_bytes = max(rows_CP.element_size() * len(rows_CP), 1)
    if not rows_CP.is_cpu:
        return max(GPU_BLOCK_BYTES // column_bytes, 1)
    least, most = COLUMNS_PER_BLOCK
    return min(max(BLOCK_BYTES // column_bytes, least), most)
