"""Counts the bytes and the simulated time of messages. Shapes are those of ``exchange.py``."""

from __future__ import annotations

import numpy as np
import torch
from torch import Tensor

from lightning_fed.federation.clients.rows import Rows
from lightning_fed.federation.exchange.mixing import messages_sent
from lightning_fed.federation.plan.layout import Layout
from lightning_fed.federation.plan.virtual_clock import VirtualClock
from lightning_fed.topology.mixing_matrix import Matrix


class Traffic:
    """The accounting of an ``Exchange``; it sends nothing.

    Attributes:
        sent_bytes: int64 ``[N]``, bytes that each client has sent, the same array on every rank.
        server_bytes: bytes that the (virtual) server has sent.
        wire_bytes: bytes that really left this rank for mixing.
        message_dtype: what ``mix_`` rounds rows to on their way to other clients, on any rank; None: not.
        clock: what the communication takes; None if no time is counted.
        whole_width: of the rows of sharded clients, of which this rank has a part. Bytes are those of whole rows.
        averaged_buffers: float buffers that are sent with the parameters, so that the clock sees one message.
    """

    def __init__(self, layout: Layout) -> None:
        self.layout = layout
        self.sent_bytes = np.zeros(layout.num_clients, dtype=np.int64)
        self.server_bytes = 0
        self.wire_bytes = 0
        self.message_dtype: torch.dtype | None = None
        self.clock: VirtualClock | None = None
        self.averaged_buffers: Rows | None = None
        self.whole_width: int | None = None

    @property
    def total_bytes(self) -> int:
        """Bytes sent by all clients and the server so far."""
        return int(self.sent_bytes.sum()) + self.server_bytes

    def reset_counts(self) -> None:
        """Begin to count bytes anew."""
        self.sent_bytes[:] = 0
        self.server_bytes = self.wire_bytes = 0

    def count_on(self, earlier: Traffic) -> None:
        """Go on with the counts of the fit before."""
        self.sent_bytes[:] = earlier.sent_bytes
        self.server_bytes, self.wire_bytes = earlier.server_bytes, earlier.wire_bytes

    def keep_time(self, clock: VirtualClock | None, seed: int) -> None:
        """Count simulated time from now on, or none."""
        if clock is not None:
            clock.bind(self.layout.num_clients, seed)
        self.clock = clock

    def message_bytes(self, rows_CP: Tensor) -> int:
        """Bytes of one message including the averaged buffers; 0 for those, which are in a message already."""
        buffers = self.averaged_buffers.matrix if self.averaged_buffers is not None else rows_CP[:, :0]
        if rows_CP is buffers:
            return 0
        return sum(self._width(rows) * self._sent_as(rows).itemsize for rows in (rows_CP, buffers))

    def _are_buffers(self, rows_CP: Tensor) -> bool:
        return self.averaged_buffers is not None and rows_CP is self.averaged_buffers.matrix

    def _width(self, rows_CP: Tensor) -> int:
        """The elements that a client sends of such a row."""
        if self.whole_width is None or not rows_CP.shape[1] or self._are_buffers(rows_CP):
            return rows_CP.shape[1]
        return self.whole_width

    def _sent_as(self, rows_CP: Tensor) -> torch.dtype:
        """What rows are on their way."""
        shorter = self.message_dtype is not None and self.message_dtype.itemsize < rows_CP.element_size()
        return self.message_dtype if shorter and self.message_dtype is not None else rows_CP.dtype

    def _count_upload(self, rows_CP: Tensor, weights_N: np.ndarray) -> None:
        self.sent_bytes += (weights_N != 0) * self._width(rows_CP) * rows_CP.element_size()
        if self.clock is not None and (message_bytes := self.message_bytes(rows_CP)):
            self.clock.uploaded(np.flatnonzero(weights_N), message_bytes)

    def count_upload(self, senders: np.ndarray, num_bytes: int | np.ndarray) -> None:
        """Count a message from each of these clients to the server, of one size or one size each, and its time."""
        self.sent_bytes[senders] += num_bytes
        if self.clock is not None:
            self.clock.uploaded(senders, num_bytes)

    def count_download(self, receivers: np.ndarray, num_bytes: int | np.ndarray) -> None:
        """The same from the server to clients, for a message that all ranks already have, such as prototypes."""
        self.server_bytes += int(np.broadcast_to(num_bytes, len(receivers)).sum())
        if self.clock is not None:
            self.clock.downloaded(receivers, num_bytes)

    def count_messages(self, support_NN: Matrix, message_bytes: int) -> None:
        """Count a message of so many bytes from j to every other i with ``support[i, j] != 0``, and its time."""
        self.sent_bytes += messages_sent(support_NN) * message_bytes
        if self.clock is not None:
            buffer_bytes = self.averaged_buffers.row_bytes if self.averaged_buffers is not None else 0
            self.clock.mixed(support_NN, message_bytes + buffer_bytes)
