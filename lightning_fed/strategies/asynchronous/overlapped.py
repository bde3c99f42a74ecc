"""Communication behind the local steps: the server steps along what clients have changed in the round before.

CO2 (Sun et al., ICLR 2024), and DiLoCo with a round of delay.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, override

from torch import Tensor

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.checks import check_numbers, given
from lightning_fed.constraints import OptionConstraints
from lightning_fed.federation.checks.settings import check_undecided
from lightning_fed.strategies.server.server import ServerStrategy
from lightning_fed.strategies.server.step_check import UNTRAINED

SUMS_UNDERWAY = {"whole_rows": "leave out {it}", "one_update": "leave out {it}"}


class Underway:
    """A mean that may still be on its way."""

    def __init__(self, mean: Tensor) -> None:
        self._receive: Callable[[], Tensor] = lambda: mean

    def send(self, receive: Callable[[], Tensor]) -> None:
        """Another one has left, which this function awaits."""
        self._receive = receive

    def receive(self) -> Tensor:
        """Wait for it."""
        mean = self._receive()
        self._receive = lambda: mean
        return mean

    def state(self) -> dict[str, Any]:
        """For a checkpoint, which waits."""
        return {"mean": self.receive()}

    def load_state(self, state: dict[str, Any]) -> None:
        """Inverse of :meth:`state`."""
        mean = state["mean"].to(self.receive())
        self._receive = lambda: mean


class OverlappedStrategy(ServerStrategy):
    """``x <- x - d'`` or a step of ``server_optimizer`` along d', where ``d' = x' - sum_k p_k y_k`` of the last round.

    Communication overlaps with the next round's training, so ranks wait for the network only if it is slower than the
    local steps. Updates are applied one round late, and those of the final round are unused. With ``torch.optim.SGD``
    and Nesterov momentum, this is DiLoCo with one round of delay.

    Args:
        **server: see :class:`~lightning_fed.strategies.server.server.ServerStrategy`.
    """

    shared = ("change",)
    change: Underway
    supports_secure_aggregation = True

    def __init__(self, **server: Any) -> None:
        super().__init__(**server)
        if self.clock is not None:
            raise ValueError(
                f"{type(self).__name__} does not support clock={type(self.clock).__name__}, which cannot simulate "
                "communication that overlaps with training. Remove the clock."
            )

    def option_constraints(self) -> list[OptionConstraints]:
        """The constraints that the compatibility check applies to the options."""
        return [OptionConstraints(type(self).__name__, breaks=SUMS_UNDERWAY), *super().option_constraints()]

    def initial_state(self, name: str, zeros: Tensor) -> Any:
        return Underway(zeros) if name == "change" else super().initial_state(name, zeros)

    def server_step(self, rows: Tensor) -> None:
        self.clip_updates(rows, self.x)
        of_last_round, d = self.change.receive(), (self.x - rows).to(rows)
        weights = self.aggregation_weights() if self.client_weights.are_shares else self._weights_in(None)
        self.change.send(self.exchange.begin_mean(d, weights, self.x.dtype))
        self.step(of_last_round)

    def step(self, d: Tensor) -> None:
        """Update the global model with the received pseudo-gradient."""
        self.server.step(d)

    @override
    def on_train_end(self) -> None:
        self.change.receive()  # before the process group ends
        super().on_train_end()
        if self.round < 2:
            rank_zero_warn(UNTRAINED)


class CO2Strategy(OverlappedStrategy):
    """``m <- momentum m + d' / gap``, ``x <- x - server_lr clip(m)`` (Sun et al., ICLR 2024).

    Args:
        momentum: server momentum. The paper uses 0.5; much larger values diverge because of the delay.
        server_lr: server learning rate.
        gap: divisor of the delayed update, the paper's Lambda.
        clip: elementwise bound on the server step; by default there is no limit, as in the authors' code.
        **server: see :class:`~lightning_fed.strategies.server.server.ServerStrategy`.
    """

    shared = ("m",)
    m: Tensor
    supports_secure_aggregation = True

    def __init__(
        self, momentum: float = 0.5, server_lr: float = 1.0, gap: float = 1.0, clip: float | None = None, **server: Any
    ) -> None:
        check_numbers("[0, 1)", momentum=momentum)
        check_numbers("(0, inf)", server_lr=server_lr, gap=gap, **given(clip=clip))
        check_undecided(given(**server), server_optimizer="set momentum and server_lr instead")
        super().__init__(**server)
        self.momentum, self.server_lr, self.gap, self.clip = momentum, server_lr, gap, clip

    def step(self, d: Tensor) -> None:
        self.m = self.momentum * self.m + d / self.gap
        step = self.m if self.clip is None else self.m.clamp(-self.clip, self.clip)
        self.x = self.x - self.server_lr * step
