"""EControl: data-parallel training in which only compressed gradients travel (Gao, Islamov, Stich, ICLR 2024).

Shapes: C = clients on this rank, P = numbers in a row.
"""

from __future__ import annotations

from typing import Any, Literal

import numpy as np
from torch import Tensor

from lightning_fed.compression import Compressor
from lightning_fed.federation.checks.settings import check_undecided
from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.federation.plan.virtual_clock import VirtualClock
from lightning_fed.strategies.compressed.error_feedback import ErrorFeedbackStrategy

SEVERAL = "use FedEControlStrategy for several local steps"


class EControlStrategy(ErrorFeedbackStrategy):
    """All clients train one model, and estimate its gradient at every step from one compressed message each.

    The module's own optimizer steps along the estimate h where it would step along the gradient: momentum, AdamW,
    schedulers and clipping work as always.

    Args:
        compressor: the gradient compressor C; by default top-k with 1 % of the entries.
        rounds_per_epoch: steps in one Lightning epoch; by default ``"pass"``, in which the largest shard is seen once.
        **settings: ``error_feedback``, ``eta``, ``h0`` and the common options, see
            :class:`~lightning_fed.strategies.compressed.error_feedback.ErrorFeedbackStrategy`. A round is one step, and
            optimizers keep their state.
    """

    gathers_gradients = one_model = True
    _skipped_step = False

    def __init__(
        self,
        compressor: Compressor | None = None,
        rounds_per_epoch: int | Literal["pass"] = "pass",
        **settings: Any,
    ) -> None:
        no_reset = "momentum would be forgotten at every step"
        check_undecided(settings, local_steps=SEVERAL, local_epochs=SEVERAL, optimizer_state=no_reset)
        super().__init__(
            compressor,
            local_epochs=1,
            local_steps=1,
            rounds_per_epoch=rounds_per_epoch,
            optimizer_state="keep",
            **settings,
        )
        self.one_model = not self.federation.policy.own_parameters  # each client steps its own along its gradient

    def directions(self, gradients: Tensor, exchange: Exchange) -> Tensor | None:
        if self.clock is not None:
            super().pass_time(self.clock, self.cohort, np.ones(len(self.cohort), dtype=np.int64))
        h = self.estimate_mean(gradients)
        self._skipped_step = h is None
        return None if h is None else h.expand(len(gradients), -1)

    def pass_time(self, clock: VirtualClock, cohort: np.ndarray, local_steps: np.ndarray) -> None:
        """Do nothing: the clock was advanced before the gradients were sent."""

    def mix(self, rows: Tensor, exchange: Exchange) -> None:
        # Gradients are already aggregated. The check stalls a GPU, where it waits for a skipped step or the last one.
        ends_epoch = self.round + 1 == self.federation.epoch_start + self.federation.sampler.rounds_per_epoch
        if rows.is_cpu or self._skipped_step or ends_epoch:
            self.require_finite(rows[0])

    def finish(self, rows: Tensor, exchange: Exchange) -> None:
        self.require_finite(rows[0])

    def lightning_module_state_dict(self) -> dict[str, Any]:
        if self.federation.has_bank:  # a checkpoint must not be replaced by a model that `mix` has not checked
            self.require_finite(self.federation.rows[0])
        return super().lightning_module_state_dict()

    def overwrite(self, changed: Tensor, model: Tensor) -> None:
        """Do nothing: there are no model copies to update besides the client models."""
