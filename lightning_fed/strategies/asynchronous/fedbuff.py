"""FedBuff: the server steps whenever so many changes have arrived, however old they are."""

from typing import Any, Literal

import numpy as np
from torch import Tensor

from lightning_fed.checks import check_counts, check_flags, check_numbers
from lightning_fed.strategies.asynchronous.asynchronous import AsynchronousStrategy
from lightning_fed.strategies.asynchronous.timeline import Timeline
from lightning_fed.strategies.weights.client_weights import ClientWeights


class FedBuffStrategy(AsynchronousStrategy):
    """``x <- x + server_lr sum d_i (1 + s_i)^-e Delta_i`` over a buffer of M changes (Nguyen et al., AISTATS 2022).

    Fast clients arrive more often. With equal weights, ``d_i = 1 / M``, the server therefore minimizes their losses
    rather than those of slow clients, and a discount of stale changes adds to it. ``unbiased`` makes up for it (Fraboni
    et al. 2023): ``d_i = p_i tau_i sum_j 1 / tau_j / M``, tau_i the time that a client takes.

    Args:
        buffer_size: M, the number of client updates per server step. The paper uses 10.
        staleness_exponent: e, the exponent of the staleness discount; 0 disables it. The paper uses 0.5.
        server_lr: server learning rate.
        unbiased: whether to give slow and fast clients equal influence; requires ``staleness_exponent=0``.
        weighting: the client weights p_i; uniform by default, as in the paper.
        **server: see :class:`~lightning_fed.strategies.asynchronous.asynchronous.AsynchronousStrategy`.
    """

    shared = ("buffer",)
    may_skip_updates = True  # until the buffer is full
    _buffers_updates = True
    buffer: Tensor

    def __init__(
        self,
        buffer_size: int = 10,
        staleness_exponent: float = 0.5,
        server_lr: float = 1.0,
        unbiased: bool = False,
        weighting: Literal["samples", "uniform"] | ClientWeights = "uniform",
        **server: Any,
    ) -> None:
        check_counts(buffer_size=buffer_size)
        check_numbers("[0, inf)", staleness_exponent=staleness_exponent)
        check_numbers("(0, inf)", server_lr=server_lr)
        check_flags(unbiased=unbiased)
        if unbiased and staleness_exponent:
            raise ValueError(
                f"unbiased=True and staleness_exponent={staleness_exponent} contradict each other, because "
                "discounting stale updates penalizes slow clients. Set staleness_exponent=0, or unbiased=False."
            )
        super().__init__(weighting=weighting, **server)
        self.buffer_size, self.staleness_exponent = buffer_size, staleness_exponent
        self.server_lr, self.unbiased = server_lr, unbiased

    def new_timeline(self) -> Timeline:
        return Timeline(self.num_clients, self.seconds_of, per_version=self.buffer_size)

    def server_step(self, changes: Tensor) -> None:
        tau = np.array(self.timeline.tau)
        share = 1 / tau / (1 / tau).sum() if self.unbiased else 1 / self.num_clients  # of client i in all arrivals
        d = self.p / share / self.buffer_size * (1 + self.staleness) ** -self.staleness_exponent
        self.buffer += self.collect(changes, d)
        if self.moment.is_step:
            self.move_to(self.x + self.server_lr * self.buffer)
            self.buffer.zero_()
