"""How clients' rows meet: the contract between an algorithm and the wire.

An algorithm sees rows, weights and an :class:`Exchange`; it never calls ``torch.distributed``. When it may call what:

===================== ============================================= ==============================================
method                called                                        what changes meanwhile
===================== ============================================= ==============================================
``download``          in ``start_round``                            the receivers' rows
``count_download``    any time between two local steps              nothing
``share``             any time; returns at once                     nothing, until the messages are received
``mix_``, ``pair_``   in ``mix``, any number of times               the rows that are given
``rows_of``           in ``mix``                                    nothing; each block may be written when it is read
``begin_mean``        in ``mix``; returns at once                   nothing; rows may change before the mean is there
``upload_mean``,      in ``mix``                                    nothing
``masked_mean``,
``class_sums``
``average``, ``mean`` any time between two local steps              nothing
``gather_rows``       any time between two local steps              nothing
===================== ============================================= ==============================================

Every one of them is called by all ranks of the federation, in the same order, while no client is bound (the
engine sees to that in the methods of an :class:`~lightning_fed.federation.algorithm.Algorithm`). Bytes are counted per
*client* (what the algorithm sends, whichever ranks host sender and receiver), so the counts equal the algorithm's
formula and do not depend on the layout; ``wire_bytes`` counts what really left this rank.

Shapes: N = clients of the federation, K = those of them that have rows at present, C = those of K on this rank,
H = remote clients whose rows this rank needs, P = numbers in a row.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import OrderedDict
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np
import torch
from scipy.sparse import issparse
from torch import Tensor

from lightning_fed.federation.exchange.mixing import (
    MixingPlan,
    among,
    full_precision_matmul,
    plan_mixing,
    plan_pairs,
    summed_columns,
    travelling_columns,
)
from lightning_fed.federation.exchange.traffic import Traffic
from lightning_fed.federation.plan.layout import Layout
from lightning_fed.module_state.precision import state_dtype
from lightning_fed.topology.mixing_matrix import Matrix

CACHED_MATRICES = 32


class SharedMessages(NamedTuple):
    """Messages on their way: their senders, sorted, and what waits for them and returns them ``[M, B]``."""

    senders: Sequence[int]
    receive: Callable[[], Tensor]


class Exchange(Traffic, ABC):
    """How rows meet; see the table above for when what is called.

    Args:
        layout: which host has which clients.
        host: the host of this rank.

    Attributes:
        balances_cohorts: clients leave no state behind, so each cohort is divided evenly among the hosts.
        holders: int64 ``[K]``, the clients that have rows, sorted; by default all.
        present: int64 ``[C]``, those of them on this rank: whose rows ``rows_CP`` are, in this order.
        has_lost_cohort: no client of the last :meth:`upload_mean` was running, so its result is not new.
    """

    def __init__(self, layout: Layout, host: int = 0) -> None:
        super().__init__(layout)
        self.host = host
        self.clients = layout.clients_of(host)
        self.balances_cohorts = False
        self.hold(np.arange(layout.num_clients))
        self.has_lost_cohort = False
        self._plans: OrderedDict[tuple[Any, ...], tuple[Matrix, MixingPlan]] = OrderedDict()

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"_plans": OrderedDict()}  # a cache of sparse tensors, which cannot be copied

    def hold(self, holders: np.ndarray) -> None:
        """From now on rows are those of these clients (sorted), here and on all other ranks."""
        self.holders, self.present = holders, self.share_of(holders)

    def share_of(self, clients: np.ndarray, host: int | None = None) -> np.ndarray:
        """Those of some clients (sorted) that a host trains, by default this rank's."""
        host = self.host if host is None else host
        if self.balances_cohorts:
            size, larger = divmod(len(clients), self.layout.num_hosts)  # like np.array_split, which is slow
            return np.asarray(clients)[host * size + min(host, larger) :][: size + (host < larger)]
        return among(clients, self.layout.clients_of(host))

    @cached_property
    def everyone(self) -> np.ndarray:
        """A constant matrix ``[N, N]``: each client with each."""
        return np.ones((self.layout.num_clients, self.layout.num_clients), dtype=bool)

    @torch.no_grad()
    def mix_(self, rows_CP: Tensor, weights_NN: Matrix) -> None:
        """One gossip step in place: ``X <- W X``.

        Client *j* sends its row to every other *i* with ``weights[i, j] != 0``.

        Args:
            rows_CP: the rows of this rank's clients.
            weights_NN: the mixing matrix, a NumPy or SciPy sparse array, the same on every rank. Pass the *same array
                object* for equal matrices: the plan for it is cached.
        """
        plan = self._plan(weights_NN, rows_CP)
        with full_precision_matmul(rows_CP.device):
            self._mix(rows_CP, plan)
        self.sent_bytes += plan.sent_rows * self._width(rows_CP) * self._sent_as(rows_CP).itemsize
        if self.clock is not None and (message_bytes := self.message_bytes(rows_CP)):
            self.clock.mixed(weights_NN, message_bytes)

    def rows_of(self, rows_CP: Tensor, support_NN: Matrix) -> Iterator[tuple[slice, np.ndarray, Tensor]]:
        """The rows of each client's neighbours, some columns at a time; every row is sent once to each of them.

        Args:
            rows_CP: of this rank's clients.
            support_NN: client i needs the row of each j with ``support[i, j] != 0``. Pass the *same array object* for
                equal matrices.

        Yields:
            columns, the clients whose rows have come (this rank's own among them), and these rows ``[M, columns]``.
        """
        self.count_messages(support_NN, rows_CP.shape[1] * rows_CP.element_size())
        yield from self.blocks_of(rows_CP, support_NN)

    def blocks_of(self, rows_CP: Tensor, support_NN: Matrix) -> Iterator[tuple[slice, np.ndarray, Tensor]]:
        """The same, for the caller to count."""
        for columns in travelling_columns(rows_CP, support_NN.shape[0]):
            shared = self.share(rows_CP[:, columns].contiguous().view(torch.uint8), support_NN)
            yield columns, np.asarray(shared.senders), shared.receive().view(rows_CP.dtype)

    @torch.no_grad()
    def pair_(self, rows_CP: Tensor, pairs: Sequence[tuple[int, int]], a: float = 0.5) -> None:
        """Mix the rows of some pairs, in place: ``x_i <- (1 - a) x_i + a x_j``, and the same for j.

        Its cost depends on the number of pairs only, so it suits federations in which few of many clients meet.

        Args:
            rows_CP: of this rank's clients.
            pairs: the same on every rank, no client twice.
            a: the other's share.

        Raises:
            ValueError: if a client is in two pairs.
        """
        pairs = [(int(one), int(other)) for one, other in pairs]  # a range would search itself for a NumPy integer
        clients = [client for pair in pairs for client in pair]
        if len(set(clients)) < len(clients):
            raise ValueError(
                f"pairs={list(pairs)} has a client twice. Use mix_ to average a client with several others."
            )
        plan = plan_pairs(pairs, self.layout, self.host, rows_CP)
        rows = dict(zip(plan.columns, self._trade(rows_CP, plan)))
        rows |= {client: rows_CP[client - self.clients.start].clone() for client in clients if client in self.clients}
        for one, other in [*pairs, *((other, one) for one, other in pairs)]:
            if one in self.clients:
                rows_CP[one - self.clients.start].lerp_(rows[other], a)
        self.sent_bytes[clients] += self._width(rows_CP) * rows_CP.element_size()
        if self.clock is not None and (message_bytes := self.message_bytes(rows_CP)):
            both = np.array(pairs, dtype=np.int64).reshape(-1, 2)
            self.clock.arrived(
                np.concatenate([both[:, 0], both[:, 1]]), np.concatenate([both[:, 1], both[:, 0]]), message_bytes
            )

    def _trade(self, rows_CP: Tensor, plan: MixingPlan) -> Tensor:
        """Rows of other ranks ``[H, P]`` for rows of this one; a single rank has all."""
        return rows_CP[:0]

    @torch.no_grad()
    def mean(self, rows_CP: Tensor, weights_N: np.ndarray | None = None) -> Tensor:
        """The weighted mean of all clients' rows, ``[P]``, the same on every rank; by default of those that have rows.

        Not counted as communication of the algorithm: use it to evaluate. Clients of weight zero are left out
        altogether, whatever their rows hold.
        """
        return self._weighted_sum(rows_CP, self._mean_weights(weights_N), state_dtype(rows_CP)).to(rows_CP.dtype)

    def _mean_weights(self, weights_N: np.ndarray | None) -> np.ndarray:
        if weights_N is not None:
            return weights_N
        weights_N = np.zeros(self.layout.num_clients)
        weights_N[self.holders] = 1 / max(len(self.holders), 1)
        return weights_N

    @torch.no_grad()
    def upload_mean(self, rows_CP: Tensor, weights_N: np.ndarray, dtype: torch.dtype | None = None) -> Tensor:
        """Every client of non-zero weight sends its row to a server; returns the weighted mean ``[P]`` in ``dtype``."""
        self._count_upload(rows_CP, weights_N)
        return self.average(rows_CP, weights_N, dtype)

    @torch.no_grad()
    def begin_mean(
        self, rows_CP: Tensor, weights_N: np.ndarray, dtype: torch.dtype | None = None
    ) -> Callable[[], Tensor]:
        """The same, but returns at once, while messages are on their way; the result waits, and returns the mean.

        What travels between four ranks or more is a float64 sum, since nobody is there to round it midway.
        """
        self._count_upload(rows_CP, weights_N)
        receive = self.begin_sum(self._part_of_sum(rows_CP, weights_N, torch.float64))
        return lambda: receive().to(dtype or rows_CP.dtype)

    @torch.no_grad()
    def masked_mean(self, rows_CP: Tensor, masks_CP: Tensor, weights_N: np.ndarray, otherwise_P: Tensor) -> Tensor:
        """Every client sends the numbers that its mask names; each is averaged over those that have sent it, ``[P]``.

        For clients that train a part of the model each.

        Args:
            rows_CP: of this rank's clients.
            masks_CP: bool.
            weights_N: 0 for who does not take part.
            otherwise_P: what is returned of numbers that nobody has sent.

        Raises:
            ValueError: if masks have another shape than rows.
        """
        if masks_CP.shape != rows_CP.shape:
            raise ValueError(
                f"Got masks of shape {list(masks_CP.shape)} for rows of shape {list(rows_CP.shape)}. Pass one mask "
                "entry per element of each row."
            )
        sent = self.gather_rows(masks_CP.sum(dim=1).cpu().numpy()) * (weights_N != 0) * rows_CP.element_size()
        clients = np.flatnonzero(weights_N)
        self.count_upload(clients, sent[clients].astype(np.int64))
        total = self._weighted_sum(rows_CP * masks_CP, weights_N, torch.float64)
        share = self._weighted_sum(masks_CP.to(rows_CP.dtype), weights_N, torch.float64)
        return torch.where(share > 0, total / share, otherwise_P.to(total)).to(rows_CP.dtype)

    @torch.no_grad()
    def class_sums(self, values_CKD: Tensor, held_CK: Tensor, senders: np.ndarray) -> tuple[Tensor, Tensor]:
        """Clients send one vector for each class that they hold, and only these count as sent.

        Args:
            values_CKD: for each client of this rank and each of K classes; ignored where it is not held.
            held_CK: bool.
            senders: the clients that send, sorted.

        Returns:
            For each class, the sum ``[K, D]`` and the number of clients that have sent it ``[K, 1]``.
        """
        weights = np.isin(np.arange(self.layout.num_clients), senders).astype(np.float64)
        held = self.gather_rows(held_CK.sum(dim=1).cpu().numpy())
        self.count_upload(senders, held[senders].astype(np.int64) * values_CKD.shape[2] * values_CKD.element_size())
        messages = torch.where(held_CK.unsqueeze(2), torch.nn.functional.pad(values_CKD, (0, 1), value=1), 0)
        sums = self.average(messages.flatten(1), weights).view(messages.shape[1:])
        return sums[:, :-1], sums[:, -1:]

    @torch.no_grad()
    def average(self, rows_CP: Tensor, weights_N: np.ndarray, dtype: torch.dtype | None = None) -> Tensor:
        """The weighted mean ``[P]`` that clients train on from; the caller counts what it costs, in ``sent_bytes``.

        It is summed in float64 (which clients share a rank must not show), and rounded to ``dtype``, by default rows'.
        """
        mean = rows_CP.new_empty(rows_CP.shape[1], dtype=dtype)
        for columns in summed_columns(rows_CP):
            mean[columns] = self._weighted_sum(rows_CP[:, columns], weights_N, torch.float64)
        return mean

    def sum_along(self, tensor: Tensor, receive: Callable[[Tensor], None]) -> None:
        """Sum a few numbers over the hosts, if possible in the message of the next :meth:`average`.

        ``receive`` gets the sum before that call returns.
        """
        receive(self.sum(tensor))

    def upload_along(self, rows_CP: Tensor, weights_N: np.ndarray, receive: Callable[[Tensor], None]) -> None:
        """The same for an :meth:`upload_mean` of the :attr:`averaged_buffers`."""
        receive(self.upload_mean(rows_CP, weights_N))

    def _weighted_sum(self, rows_CP: Tensor, weights_N: np.ndarray, dtype: torch.dtype) -> Tensor:
        return self.sum(self._part_of_sum(rows_CP, weights_N, dtype))

    def _part_of_sum(self, rows_CP: Tensor, weights_N: np.ndarray, dtype: torch.dtype) -> Tensor:
        """What this rank adds to a weighted sum."""
        local = weights_N[self.present]
        chosen = np.flatnonzero(local)
        if 0 < len(chosen) < len(local) and dtype == rows_CP.dtype == torch.float64:  # as if idle clients had no rows
            rows_CP, local = rows_CP[chosen.tolist()], local[chosen]
        if len(chosen) == len(local) and dtype == rows_CP.dtype:
            with full_precision_matmul(rows_CP.device):
                total = torch.mv(rows_CP.t(), torch.from_numpy(local).to(rows_CP))
        else:
            total = rows_CP.new_zeros(rows_CP.shape[1], dtype=dtype)
            for slot in chosen.tolist():
                total.add_(rows_CP[slot], alpha=local[slot])
        return total

    @torch.no_grad()
    def download(self, vector_P: Tensor, rows_CP: Tensor, receivers: np.ndarray, bytes_beside: int = 0) -> None:
        """The server sends ``vector`` to the clients ``receivers`` (sorted), whose rows it becomes.

        Args:
            vector_P: on every rank.
            rows_CP: of this rank's clients.
            receivers: whose rows it becomes.
            bytes_beside: what else the same message holds for each of them, which all ranks know already.
        """
        self.server_bytes += len(receivers) * (self._width(rows_CP) * rows_CP.element_size() + bytes_beside)
        if self.clock is not None and (message_bytes := self.message_bytes(rows_CP)):
            self.clock.downloaded(receivers, message_bytes + bytes_beside)
        receives = np.isin(self.present, receivers)
        if receives.all():
            rows_CP.copy_(vector_P)
            return
        for slot in np.flatnonzero(receives).tolist():
            rows_CP[slot] = vector_P

    @abstractmethod
    def share(self, messages_CB: Tensor, support_NN: Matrix) -> SharedMessages:
        """Begin to send every client's packed message to those that need it; returns at once.

        The caller counts what it costs, once for all parts of a message: :meth:`count_messages`.

        Args:
            messages_CB: uint8, one message a client of this rank, of one length B everywhere. Leave it unchanged until
                the messages have come.
            support_NN: client i needs the message of each j with ``support[i, j] != 0``, the same on every rank. Pass
                the *same array object* for equal matrices.
        """

    def gather_rows(self, values_C: np.ndarray) -> np.ndarray:
        """All clients' numbers ``[N]`` from each rank's own ``[C]``; float64, for decisions and logs.

        0 for clients without rows.
        """
        values_N = torch.zeros(self.layout.num_clients, dtype=torch.float64)
        values_N[self.present] = torch.as_tensor(values_C, dtype=torch.float64)
        return self.sum(values_N).numpy()

    @abstractmethod
    def sum(self, tensor: Tensor) -> Tensor:
        """The sum over the hosts, the same bits on every rank. May reuse the memory of ``tensor``."""

    def broadcast(self, vector: Tensor) -> Tensor:
        """The first host's vector; not counted, and never masked."""
        return self.sum(vector.clone() if self.host == 0 else torch.zeros_like(vector))

    def begin_sum(self, tensor: Tensor) -> Callable[[], Tensor]:
        """The same, but returns at once, where the backend can; the result waits, and returns the sum."""
        total = self.sum(tensor)
        return lambda: total

    @abstractmethod
    def _mix(self, rows_CP: Tensor, plan: MixingPlan) -> None:
        """Apply a plan to the rows in place, receiving what it needs from other ranks."""

    def _mixed(self, block: Tensor, remote: Tensor, plan: MixingPlan) -> Tensor:
        """``W X`` of some columns ``[C, columns]``, given those of remote rows ``[H, columns]`` as they were sent."""
        sent = block.to(self._sent_as(block)).to(block.dtype)
        needed = torch.cat([remote[: plan.before], sent, remote[plan.before :]]) if len(remote) else sent
        mixed = plan.weights @ needed.to(state_dtype(block))
        return mixed if sent is block else mixed.addcmul_(plan.own, block - sent)  # the own row has not travelled

    def _plan(self, weights_NN: Matrix, rows_CP: Tensor) -> MixingPlan:
        key = (id(weights_NN), rows_CP.dtype, rows_CP.device)
        if key not in self._plans:
            if not (isinstance(weights_NN, np.ndarray) or issparse(weights_NN)):
                raise TypeError(
                    f"The mixing matrix is a {type(weights_NN).__name__}, but it must be a NumPy array or a SciPy "
                    "sparse array. Convert it once with np.asarray(W), and pass the same array in each round."
                )
            if weights_NN.shape != (self.layout.num_clients,) * 2:
                raise ValueError(
                    f"Got a mixing matrix of shape {weights_NN.shape} for {self.layout.num_clients} clients. Pass one "
                    "row and one column per client."
                )
            # The array is kept beside its plan, so that its id cannot be given to another array meanwhile.
            self._plans[key] = weights_NN, plan_mixing(weights_NN, self.layout, self.host, rows_CP)
            if len(self._plans) > CACHED_MATRICES:
                self._plans.popitem(last=False)
        return self._plans[key][1]
