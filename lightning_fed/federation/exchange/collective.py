"""The exchange of several ranks over a process group."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import timedelta

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor, nn

from lightning_fed.federation.exchange.exchange import Exchange, SharedMessages
from lightning_fed.federation.exchange.mixing import MixingPlan, columns_per_block, summed_columns
from lightning_fed.federation.exchange.process_groups import background_group, communication_device
from lightning_fed.federation.exchange.ranks import all_gather_single
from lightning_fed.federation.exchange.waiting import blocked, sending
from lightning_fed.federation.plan.layout import Layout
from lightning_fed.topology.mixing_matrix import Matrix

REMOTE_BLOCK_BYTES = 64 * 2**20


class CollectiveExchange(Exchange):
    """Clients over the ranks of a process group (NCCL or gloo); if one fails, all do.

    Rows travel point to point, once for each rank that needs them, only along edges that cross ranks.

    NCCL runs on its own stream, which starts after the work queued so far; ``wait()`` orders the current stream after
    it. So a buffer in flight must stay referenced and unchanged until then, and be read only afterwards.

    Args:
        layout: which host has which clients.
        host: the host of this rank.
        group: the process group of one rank per host, in host order.
        device: the training device of this rank.
        timeout: the timeout of transfers that overlap with training; by default torch's.

    Attributes:
        latency_bytes: how many bytes take about as long to send as a further message.
    """

    latency_bytes = 2**20

    def __init__(
        self,
        layout: Layout,
        host: int,
        group: dist.ProcessGroup,
        *,
        device: torch.device | None = None,
        timeout: timedelta | None = None,
    ) -> None:
        super().__init__(layout, host)
        self.group = group
        self._device = device or torch.device("cuda" if dist.get_backend(group) == "nccl" else "cpu")
        self._timeout = timeout
        self._along: list[tuple[Tensor, list[float], Callable[[Tensor], None]]] = []

    @property
    def _background(self) -> dist.ProcessGroup:
        return background_group(self.group, self._timeout)

    @blocked()
    def sum(self, tensor: Tensor) -> Tensor:
        travelling = tensor.to(self._wire(self.group))
        dist.all_reduce(travelling, group=self.group)
        return travelling.to(tensor.device)

    def begin_sum(self, tensor: Tensor) -> Callable[[], Tensor]:
        travelling = tensor.to(self._wire(self._background))
        work = dist.all_reduce(travelling, group=self._background, async_op=True)

        @blocked()
        def receive() -> Tensor:
            assert work is not None
            work.wait()
            return travelling.to(tensor.device)

        return receive

    def sum_along(self, tensor: Tensor, receive: Callable[[Tensor], None]) -> None:
        self._along.append((tensor, [1.0] * self.layout.num_hosts, receive))

    def upload_along(self, rows_CP: Tensor, weights_N: np.ndarray, receive: Callable[[Tensor], None]) -> None:
        self._count_upload(rows_CP, weights_N)
        self._along.append((*self._message_of(rows_CP, weights_N), lambda mean: receive(mean.to(rows_CP))))

    def average(self, rows_CP: Tensor, weights_N: np.ndarray, dtype: torch.dtype | None = None) -> Tensor:
        """Bitwise identical to the result of one process, if each host has one client that sends."""
        mean = rows_CP.new_empty(rows_CP.shape[1], dtype=dtype)
        for columns in summed_columns(rows_CP, block_bytes=REMOTE_BLOCK_BYTES):
            mean[columns] = self._reduced(*self._message_of(rows_CP[:, columns], weights_N), mean.dtype)
        return mean

    def _reduced(self, message: Tensor, factors: list[float], dtype: torch.dtype) -> Tensor:
        """The weighted sum of all hosts' messages.

        Each host adds up a part of the columns for all, so a row travels as it is, and not as a float64 sum, which
        would take twice the time of a slow link. Where that saves few bytes, all add up everything, in one transfer.
        """
        along, self._along, hosts = self._along, [], len(factors)
        is_whole = hosts == 2 or hosts * message.nbytes <= self.latency_bytes
        if is_whole:
            parts = [message] * hosts
        else:
            parts = [*nn.functional.pad(message, (0, -len(message) % hosts)).view(hosts, -(-len(message) // hosts))]
        received, *others = self._begin_swap([parts, *([tensor] * hosts for tensor, _, _ in along)])()
        for messages, (_, weights, receive) in zip(others, along):
            receive(weighted_sum(messages, weights))
        mean = weighted_sum(received, factors).to(dtype)
        with sending("average"):
            return mean if is_whole else torch.cat(self._begin_swap([[mean] * hosts])()[0])[: len(message)]

    def begin_mean(
        self, rows_CP: Tensor, weights_N: np.ndarray, dtype: torch.dtype | None = None
    ) -> Callable[[], Tensor]:
        """Few hosts send each other their rows, which is less than a sum that travels to and fro."""
        message, factors = self._message_of(rows_CP, weights_N)
        if len(factors) * message.element_size() >= 2 * torch.float64.itemsize:
            return super().begin_mean(rows_CP, weights_N, dtype)
        self._count_upload(rows_CP, weights_N)
        receive = self._begin_swap([[message.clone()] * len(factors)], in_background=True)
        return lambda: weighted_sum(receive()[0], factors).to(rows_CP.device, dtype or rows_CP.dtype)

    def _message_of(self, rows_CP: Tensor, weights_N: np.ndarray) -> tuple[Tensor, list[float]]:
        """What this host sends for a weighted mean, and how much each host's message counts in it.

        That is the row of its one client that takes part, if no host has several; else its part of the sum.
        """
        senders = [weights_N[self.share_of(self.holders, host)] for host in range(self.layout.num_hosts)]
        shares = [weights[weights != 0] for weights in senders]
        if max(map(len, shares)) > 1:
            return self._part_of_sum(rows_CP, weights_N, torch.float64), [1.0] * len(shares)
        mine = np.flatnonzero(weights_N[self.present])
        row = rows_CP[mine[0]] if len(mine) else rows_CP.new_zeros(rows_CP.shape[1])
        return row, [float(share.sum()) for share in shares]

    def _begin_swap(
        self, messages: Sequence[Sequence[Tensor]], in_background: bool = False
    ) -> Callable[[], list[list[Tensor]]]:
        """Begin to send each host its part of each message; the result waits, and returns the parts that come.

        Gloo has collectives for this, but its all-to-all first sends and then receives, in twice the time of a link.
        """
        group = self._background if in_background else self.group
        distinct = {id(part): part for parts in messages for part in parts}  # one for all hosts is staged once
        staged = {key: part.to(self._wire(group)) for key, part in distinct.items()}
        sent = [[staged[id(part)] for part in parts] for parts in messages]
        received = [
            [part if host == self.host else torch.empty_like(part) for host, part in enumerate(parts)] for parts in sent
        ]
        operations = [
            dist.P2POp(operation, tensors[peer], group=group, group_peer=peer)
            for peer in range(self.layout.num_hosts)
            if peer != self.host
            for incoming, outgoing in zip(received, sent)
            for operation, tensors in ((dist.irecv, incoming), (dist.isend, outgoing))
        ]
        wait = begin(operations)

        def receive() -> list[list[Tensor]]:
            wait()
            return received

        return receive

    def _mix(self, rows_CP: Tensor, plan: MixingPlan) -> None:
        row_bytes = rows_CP.element_size() * max(plan.most_remote, 1)  # sender and receiver must split alike
        width = min(rows_CP.shape[1], max(REMOTE_BLOCK_BYTES // row_bytes, 1))
        step = columns_per_block(rows_CP)
        for block in rows_CP.split(max(width, 1), dim=1):
            received = self._swap(block, plan, self._sent_as(block))()
            for columns, remote in zip(block.split(step, dim=1), received.split(step, dim=1)):
                columns.copy_(self._mixed(columns, remote.to(columns.dtype), plan))

    def _trade(self, rows_CP: Tensor, plan: MixingPlan) -> Tensor:
        return self._swap(rows_CP, plan, rows_CP.dtype)()

    def share(self, messages_CB: Tensor, support_NN: Matrix) -> SharedMessages:
        plan = self._plan(support_NN, messages_CB)
        if plan.reaches_everyone:
            return SharedMessages(range(self.layout.num_clients), self._gather(messages_CB))
        receive = self._swap(messages_CB, plan, messages_CB.dtype)

        def in_order() -> Tensor:
            remote = receive()
            return torch.cat([remote[: plan.before], messages_CB, remote[plan.before :]])

        return SharedMessages(plan.columns, in_order)

    @sending("model update")
    def _gather(self, messages_CB: Tensor) -> Callable[[], Tensor]:
        """Begin to give every host the messages of all; the result waits, and returns them ``[N, B]``."""
        sizes = [len(self.layout.clients_of(host)) for host in range(self.layout.num_hosts)]
        mine = nn.functional.pad(messages_CB, (0, 0, 0, max(sizes) - len(messages_CB))).to(self._wire(self.group))
        everyone = mine.new_empty((len(sizes) * len(mine), mine.shape[1]))
        work = all_gather_single(everyone, mine, group=self.group, async_op=True)
        self.wire_bytes += messages_CB.numel() * (len(sizes) - 1)

        @blocked()
        def receive() -> Tensor:
            work.wait()
            blocks = everyone.to(messages_CB.device).split(len(mine))
            return torch.cat([block[:size] for block, size in zip(blocks, sizes)])

        return receive

    def _swap(self, block: Tensor, plan: MixingPlan, dtype: torch.dtype) -> Callable[[], Tensor]:
        """Begin to send what the peers need of a block; the result waits, and returns their rows ``[H, columns]``."""
        counts = list(plan.receive.values())
        received = torch.empty((sum(counts), block.shape[1]), dtype=dtype, device=self._wire(self.group))
        operations = []
        for peer, part in zip(plan.receive, received.split(counts)):
            operations.append(dist.P2POp(dist.irecv, part, group=self.group, group_peer=peer))
        for peer, rows in plan.send.items():
            message = block[rows].to(received)
            self.wire_bytes += message.numel() * message.element_size()
            operations.append(dist.P2POp(dist.isend, message, group=self.group, group_peer=peer))
        wait = begin(operations)

        def receive() -> Tensor:
            wait()
            return received.to(block.device)

        return receive

    def _wire(self, group: dist.ProcessGroup) -> torch.device:
        return communication_device(self._device, group)


@sending("model update")
def begin(operations: list[dist.P2POp]) -> Callable[[], None]:
    """Begin to send and receive; the result waits until all has come."""
    works = dist.batch_isend_irecv(operations) if operations else []

    @blocked()
    def wait() -> None:
        for work in works:
            work.wait()
        operations.clear()  # which kept the sent messages alive

    return wait


def weighted_sum(messages: Sequence[Tensor], factors: Sequence[float]) -> Tensor:
    """In float64, one after the other."""
    total = torch.zeros_like(messages[0], dtype=torch.float64)
    for message, factor in zip(messages, factors):
        total.add_(message, alpha=factor)
    return total
