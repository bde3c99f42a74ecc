"""The step counts and learning rates of a round, with which server algorithms normalize updates.

Shapes: N = clients, C = clients on this rank that have rows, P = numbers in a row.
"""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import torch
from torch import Tensor

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.federation.algorithm import Local
from lightning_fed.federation.rounds.learning_rates import StepWeight, mean_rates, per_element
from lightning_fed.federation.rounds.momentum import bypass_momentum
from lightning_fed.federation.strategy import FederatedStrategy
from lightning_fed.module_state.precision import state_dtype


class LocalWorkMixin(FederatedStrategy):
    """The part of :class:`~lightning_fed.strategies.server.server.ServerStrategy` that describes the local steps."""

    aggregation_weights: Callable[..., np.ndarray]

    @property
    def steps(self) -> Tensor:
        """K_k, local steps that each client with a row takes in a round; ``[C, 1]``, never 0."""
        steps, rows = self.federation.steps_of(self.exchange.present).clip(min=1), self.federation.rows
        return torch.tensor(steps, dtype=state_dtype(rows), device=rows.device).unsqueeze(1)

    @property
    def mean_steps(self) -> float:
        """K, the weighted mean of the contributors' local step counts."""
        steps, weights = np.zeros(self.num_clients), self.aggregation_weights()
        steps[self.cohort] = self.federation.local_steps.clip(min=1)
        return float(steps @ weights)

    @property
    def rates(self) -> Tensor:
        """eta, this round's mean local learning rate for each parameter element; ``[P]``, never 0."""
        rates = mean_rates(self.federation, self.cohort)
        if rates.ndim > 1 and (rates != rates[0]).any():
            rank_zero_warn(
                f"{type(self).__name__} reads `rates`, but under a per-step scheduler clients of unequal size have "
                "different mean learning rates. Use `rate_sums` instead of `steps * rates`."
            )
        return per_element(self.federation, np.atleast_2d(rates).mean(axis=0))

    def client_rates(self, weight: StepWeight | None = None) -> Tensor:
        """Each client's mean rate, broadcastable to ``[C, P]``; its step k of K counts with ``weight(k / K)``."""
        return per_element(self.federation, mean_rates(self.federation, self.exchange.present, weight))

    @property
    def rate_sums(self) -> Tensor:
        """The sum of the learning rates that each client has applied, K_k eta if constant; ``[C, P]``, never 0."""
        return self.steps * self.client_rates()

    @property
    def mean_rate_sum(self) -> Tensor:
        """The weighted mean of the contributors' :attr:`rate_sums`, ``[P]``."""
        rates = mean_rates(self.federation, self.cohort)
        if rates.ndim > 1:
            rates = (self.aggregation_weights()[self.cohort] * self.federation.local_steps) @ rates / self.mean_steps
        return self.mean_steps * per_element(self.federation, rates)

    def past_momentum(self, term: Tensor, local: Local) -> Tensor:
        """What to add to the gradients so that each local step moves by ``eta * term``, whatever SGD's momentum."""
        return bypass_momentum(self.federation, term, local.step)
