"""FedCompass: clients get as many local steps as let them arrive in groups."""

from typing import Any

from torch import Tensor

from lightning_fed.checks import check_counts, check_numbers
from lightning_fed.federation.checks.settings import check_undecided
from lightning_fed.strategies.asynchronous.asynchronous import AsynchronousStrategy
from lightning_fed.strategies.asynchronous.compass import Compass


class FedCompassStrategy(AsynchronousStrategy):
    """``x <- x + server_lr sum_i p_i (1 + s_i)^-e Delta_i`` over a group that arrives together (Li et al., ICLR 2024).

    The server measures how fast clients are, and asks each for as many local steps as end when a group is due: see
    :class:`~lightning_fed.strategies.asynchronous.compass.Compass`.

    Args:
        min_steps: minimum number of local steps. The paper uses 20.
        max_steps: maximum number of local steps, also used for a client's first update. The paper uses 100.
        staleness_exponent: e, the exponent of the staleness discount; 0 disables it. The paper uses 0.5.
        server_lr: server learning rate. The paper uses 0.9.
        **server: see :class:`~lightning_fed.strategies.asynchronous.asynchronous.AsynchronousStrategy`.
    """

    shared = ("buffer",)
    may_skip_updates = _buffers_updates = True  # late updates are buffered
    buffer: Tensor  # of changes that came too late for their group

    def __init__(
        self,
        min_steps: int = 20,
        max_steps: int = 100,
        staleness_exponent: float = 0.5,
        server_lr: float = 0.9,
        **server: Any,
    ) -> None:
        check_counts(min_steps=min_steps, max_steps=max_steps)
        check_numbers("[0, inf)", staleness_exponent=staleness_exponent)
        check_numbers("(0, inf)", server_lr=server_lr)
        if min_steps > max_steps:
            raise ValueError(f"min_steps={min_steps} is more than max_steps={max_steps}: lower it.")
        by_speed = "clients take min_steps to max_steps local steps, by their speed"
        check_undecided(server, local_steps=by_speed, local_epochs=by_speed)
        super().__init__(local_epochs=1, local_steps=1, **server)
        self.min_steps, self.max_steps = min_steps, max_steps
        self.staleness_exponent, self.server_lr = staleness_exponent, server_lr

    def new_timeline(self) -> Compass:
        return Compass(self.num_clients, self.seconds_of, self.min_steps, self.max_steps)

    def server_step(self, changes: Tensor) -> None:
        self.buffer += self.collect(changes, self.p * (1 + self.staleness) ** -self.staleness_exponent)
        if self.moment.is_step:
            self.move_to(self.x + self.server_lr * self.buffer)
            self.buffer.zero_()
