"""Counts optimizer steps from the round plan, which gives the same result on every rank."""

from __future__ import annotations

from math import ceil

import numpy as np

from lightning_fed._lightning import EarlyStopping, Timer, Trainer
from lightning_fed.federation.plan.sampler import ClientBatchSampler


def steps_per_phase(sampler: ClientBatchSampler, turns: np.ndarray) -> np.ndarray:
    """Each client's optimizer steps in each phase of a round, from its turns; both ``[phases, N]``."""
    steps = np.zeros_like(turns)
    for phase, client in np.argwhere(turns).tolist():
        steps[phase, client] = sampler.work.optimizer_steps_per_phase(sampler.sizes[client], turns[phase, client])
    return steps


def active_clients(sampler: ClientBatchSampler, round: int) -> np.ndarray:
    """Which clients take each optimizer step of a round, bool ``[steps, N]``."""
    phases = steps_per_phase(sampler, sampler.turns_in(round))
    return np.concatenate([np.arange(steps.max())[:, None] < steps for steps in phases])


def certain_rounds(trainer: Trainer, sampler: ClientBatchSampler) -> int:
    """How many rounds an early check may take for certain; none if a callback can end the fit."""
    if any(isinstance(each, (EarlyStopping, Timer)) for each in vars(trainer)["callbacks"]):
        return 0
    limits = [epochs * sampler.rounds_per_epoch] if (epochs := trainer.max_epochs or 0) > 0 else []
    if trainer.max_steps >= 0:  # under manual optimization, a minibatch can count any number of steps
        most = ceil(sampler.max_steps_per_epoch / sampler.rounds_per_epoch / sampler.work.accumulate)
        limits.append(ceil(trainer.max_steps / most) if trainer.lightning_module.automatic_optimization else 0)
    return min(limits, default=0)
