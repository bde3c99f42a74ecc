"""FedFix: the server steps at fixed times, and weighs clients by the time that they take."""

from typing import Any

import numpy as np
from torch import Tensor

from lightning_fed.checks import check_numbers, check_seconds
from lightning_fed.strategies.asynchronous.asynchronous import AsynchronousStrategy
from lightning_fed.strategies.asynchronous.timeline import Windows


class FedFixStrategy(AsynchronousStrategy):
    """``x <- x + server_lr sum_i p_i w_i Delta_i`` over the clients that have arrived (Fraboni et al., JMLR 2023).

    The server steps every ``interval`` seconds; w_i is the number of intervals that client i takes. So slow clients,
    which come rarely, count as much as fast ones, and the server minimizes ``sum_i p_i f_i`` whatever their speed.

    Args:
        interval: seconds of virtual time between the server's steps. If all clients finish within it, this is FedAvg.
        server_lr: server learning rate.
        **server: see :class:`~lightning_fed.strategies.asynchronous.asynchronous.AsynchronousStrategy`.
    """

    timeline: Windows

    def __init__(self, interval: float = 1.0, server_lr: float = 1.0, **server: Any) -> None:
        check_seconds(interval=interval)
        check_numbers("(0, inf)", server_lr=server_lr)
        super().__init__(**server)
        self.interval, self.server_lr = interval, server_lr

    def new_timeline(self) -> Windows:
        return Windows(self.num_clients, self.seconds_of, self.interval)

    def server_step(self, changes: Tensor) -> None:
        w = np.array([self.timeline.windows_of(client) for client in range(self.num_clients)])
        self.move_to(self.x + self.server_lr * self.collect(changes, self.p * w))
