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

from lightning_fed.federation.plan.layout import Layout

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

    weights: Tensor
    own: Tensor
    send: dict[int, Tensor]
    receive: dict[int, int]
    before: int
    columns: list[int]
    sent_rows: np.ndarray
    reaches_everyone: bool
    most_remote: int = 0

    @property
    def remote(self) -> int:
        return sum(self.receive.values())


def plan_mixing(weights_NN: np.ndarray, layout: Layout, host: int, matrix: Tensor) -> MixingPlan:
    """Work out one rank's part of a mixing matrix; see :class:`MixingPlan`."""
    support = weights_NN != 0
    mine = layout.clients_of(host)
    needed = support[mine.start : mine.stop].any(axis=0)
    columns: list[int] = []
    send, receive = {}, {}
    for peer in range(layout.num_hosts):
        theirs = layout.clients_of(peer)
        if peer == host:
            columns += mine
            continue
        wanted = [client for client in theirs if needed[client]]
        given = [client - mine.start for client in mine if support[theirs.start : theirs.stop, client].any()]
        if wanted:
            columns += wanted
            receive[peer] = len(wanted)
        if given:
            send[peer] = torch.tensor(given).to(matrix.device, non_blocking=True)
    before = sum(count for peer, count in receive.items() if peer < host)
    local = torch.from_numpy(weights_NN[mine.start : mine.stop][:, columns]).to(matrix, non_blocking=True)
    # Decided by all of W, not by this rank's part of it: one kernel on every layout.
    sparse = len(support) <= SPARSE_CLIENTS or support.mean() <= SPARSE_DENSITY
    if sparse and matrix.device.type == "cpu" and matrix.dtype in (torch.float32, torch.float64):  # no other kernels
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "Sparse CSR tensor support is in beta")
            local = local.to_sparse_csr()
    own = (
        torch.from_numpy(np.diag(weights_NN)[mine.start : mine.stop].copy()).to(matrix, non_blocking=True).unsqueeze(1)
    )
    sent_rows = (support.sum(axis=0) - np.diag(support)).astype(np.int64)
    most_remote = max(count_remote(support, layout.clients_of(peer)) for peer in range(layout.num_hosts))
    return MixingPlan(local, own, send, receive, before, columns, sent_rows, bool(support.all()), most_remote)


def count_remote(support_NN: np.ndarray, clients: range) -> int:
    """Number of rows that the host of ``clients`` receives from other hosts."""
    needed = np.asarray(support_NN[clients.start : clients.stop].any(axis=0))
    return int(needed.sum() - needed[clients.start : clients.stop].sum())


@contextmanager
def full_precision_matmul(device: torch.device) -> Iterator[None]:
    """Keep TF32 out of averaging, whatever the user chose for training: ten bits of mantissa would not conserve W."""
    matmul = torch.backends.cuda.matmul
    with ExitStack() as restore:
        if device.type == "cuda" and hasattr(matmul, "fp32_precision"):
            # From torch 2.9 on, reading the older flags raises once the user has set this one.
            if matmul.fp32_precision == "tf32":
                matmul.fp32_precision = "none"
                is_inherited = matmul.fp32_precision == "tf32"  # from torch.backends.fp32_precision
                restore.callback(setattr, matmul, "fp32_precision", "none" if is_inherited else "tf32")
                matmul.fp32_precision = "ieee"
        elif device.type == "cuda":
            restore.callback(torch.set_float32_matmul_precision, torch.get_float32_matmul_precision())
            torch.set_float32_matmul_precision("highest")
        yield


def travelling_columns(rows_CP: Tensor, senders: int) -> Iterator[slice]:
    """The columns of a row, as many at a time as may travel of all senders' rows."""
    step = COLUMNS_PER_BLOCK[1]
    width = max(TRAVEL_BYTES // (rows_CP.element_size() * senders * step), 1) * step
    for start in range(0, rows_CP.shape[1], width):
        yield slice(start, min(start + width, rows_CP.shape[1]))


def plan_pairs(pairs: Sequence[tuple[int, int]], layout: Layout, host: int, rows_CP: Tensor) -> MixingPlan:
    """Whose rows one rank sends and receives so that both clients of each pair have the other's.

    Rows that come are in the order of ``columns``: by host, then as the pairs are.
    """
    mine = layout.clients_of(host)
    hosts = {client: other for other in range(layout.num_hosts) for client in layout.clients_of(other)}
    across: dict[int, list[tuple[int, int]]] = {}
    sent_rows = np.zeros(layout.num_clients, dtype=np.int64)
    for one, other in pairs:
        sent_rows[[one, other]] += 1
        if (one in mine) != (other in mine):
            own, remote = (one, other) if one in mine else (other, one)
            across.setdefault(hosts[remote], []).append((own, remote))
    send = {peer: torch.tensor([own - mine.start for own, _ in across[peer]]) for peer in sorted(across)}
    send = {peer: slots.to(rows_CP.device, non_blocking=True) for peer, slots in send.items()}
    receive = {peer: len(across[peer]) for peer in sorted(across)}
    columns = [remote for peer in sorted(across) for _, remote in across[peer]]
    nothing = rows_CP.new_empty(0)
    return MixingPlan(nothing, nothing, send, receive, 0, columns, sent_rows, reaches_everyone=False)


def columns_per_block(rows_CP: Tensor) -> int:
    """How many columns to mix at a time."""
    column_bytes = max(rows_CP.element_size() * len(rows_CP), 1)
    if not rows_CP.is_cpu:
        return max(GPU_BLOCK_BYTES // column_bytes, 1)
    least, most = COLUMNS_PER_BLOCK
    return min(max(BLOCK_BYTES // column_bytes, least), most)
