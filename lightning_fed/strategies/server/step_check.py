"""Warn about a ``server_step`` that bypasses the server optimizer or never updates the global model."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.strategies.server.server_model import ServerModel

PATIENCE = 10  # rounds without any update before a running fit warns
UNTRAINED = "The fit ended before the server's first update, so the model is untrained. Train longer."


class StepCheck:
    """Warns at most once per fit. It counts writes and reads no values, so it never synchronizes a GPU.

    Args:
        algorithm: the strategy's class name.
        may_skip_updates: whether the algorithm may leave the global model unchanged for a whole fit.
    """

    def __init__(self, algorithm: str, may_skip_updates: bool) -> None:
        self._algorithm, self._may_skip_updates = algorithm, may_skip_updates
        self._first_round: int | None = None
        self._has_warned = self._has_trained = False

    @contextmanager
    def watch(self, server: ServerModel, round: int, has_local_steps: bool = True) -> Iterator[None]:
        """Check one call of ``server_step``. A write beside an optimizer step, such as a projection, is fine."""
        steps, writes = server.steps, server.writes
        with server.counting_in_place_writes():
            yield
        self._has_trained |= has_local_steps and bool(server.steps or server.writes)
        if server.has_optimizer and server.writes > writes and server.steps == steps:
            self._warn("writes self.x directly, which bypasses server_optimizer. Call self.move_to(model) instead.")
        if self._first_round is None:
            self._first_round = round
        if round - self._first_round + 1 >= PATIENCE:
            self.check_updated(server)

    def check_updated(self, server: ServerModel) -> None:
        """Warn if ``server_step`` has run, but nothing has updated the global model."""
        if self._first_round is not None and not (self._may_skip_updates or server.steps or server.writes):
            self._warn(
                "has never updated the global model. Call self.move_to(model), or set may_skip_updates = True in the "
                "class if this is intended."
            )

    def warn_if_untrained(self) -> None:
        """At the end of a fit, for an algorithm that may skip every update by chance."""
        if self._first_round == 0 and not self._has_trained:
            rank_zero_warn(UNTRAINED)

    def _warn(self, problem: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            rank_zero_warn(f"{self._algorithm}.server_step {problem}")
