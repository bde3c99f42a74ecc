"""Sizes a run's learning rate schedules for its budget, which replaces the Trainer's epoch and step limits."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping

import numpy as np

from lightning_fed._lightning import Trainer
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.strategy import FederatedStrategy
from lightning_fed.federation.trainer.schedules import forecast_steps

MAX_ROUNDS = 2**20


def with_schedules_for(
    limits: Mapping[str, float], setup_optimizers: Callable[[Trainer], None], trainer: Trainer
) -> None:
    """Set up the optimizers. If they have schedulers, do so again with the epochs and steps that the budget takes."""
    setup_optimizers(trainer)
    rounds, local_steps = (limits.get(name, math.inf) for name in ("rounds", "local_steps"))
    if not trainer.lr_scheduler_configs or min(rounds, local_steps) == math.inf:
        return
    strategy, loop = trainer.strategy, trainer.fit_loop
    if isinstance(strategy, FederatedStrategy) and strategy.is_elastic:
        return
    if trainer.train_dataloader is None:
        loop.setup_data()
    if isinstance(strategy, FederatedStrategy):
        length = federated_length(strategy.federation, rounds, local_steps)
    else:
        length = plain_length(trainer, rounds, local_steps)
    if length is not None and length != (loop.max_epochs, loop.max_steps):
        loop.max_epochs, loop.epoch_loop.max_steps = length
        setup_optimizers(trainer)


def plain_length(trainer: Trainer, epochs: float, steps: float) -> tuple[int, int] | None:
    """Epochs and optimizer steps until the first limit; None for a stream of unknown length."""
    if not 0 < trainer.num_training_batches < math.inf:
        return None
    per_epoch = math.ceil(trainer.num_training_batches / trainer.accumulate_grad_batches)
    total = int(min(steps, epochs * per_epoch))
    return math.ceil(total / per_epoch), total


def federated_length(federation: Federation, rounds: float, local_steps: float) -> tuple[int, int] | None:
    """Epochs and Trainer steps until the first limit; None if the cohorts are not known in advance."""
    horizon = 16
    while horizon <= MAX_ROUNDS and (forecast := forecast_steps(federation, int(min(horizon, rounds)))) is not None:
        total, left = 0, local_steps * federation.num_clients
        for done, steps in enumerate(forecast, start=1):
            length = int(steps.max(axis=1).sum())
            if steps.sum() >= left and len(steps) == 1:  # the budget ends within this round
                length = next(taken for taken in range(1, length + 1) if np.minimum(steps, taken).sum() >= left)
            total, left = total + length, left - steps.sum()
            if left <= 0 or done >= rounds:
                return math.ceil(done / federation.sampler.rounds_per_epoch), total
        horizon *= 4
    return None
