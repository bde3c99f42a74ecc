"""Adapts the Trainer's per-step learning rate schedules to a federation."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import cache, partial
from typing import Any

import numpy as np

from lightning_fed._lightning import Trainer, rank_zero_warn
from lightning_fed._lightning.patches import Patch, Patches
from lightning_fed.federation.checks.optimization_warnings import watch_steps
from lightning_fed.federation.checks.pooled_data import watch_own_loaders
from lightning_fed.federation.checks.schedule_warnings import watch_schedules
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.fit import Fit
from lightning_fed.federation.plan.step_counts import steps_per_phase
from lightning_fed.federation.steps.scheduler_steps import update_unfinished


def adapt_schedules(trainer: Trainer, fit: Fit) -> None:
    """Make ``estimated_stepping_batches`` count rounds of any length, and ``schedule_by`` take effect."""
    base: Any = type(trainer)
    federation, loop = fit.federation, trainer.fit_loop.epoch_loop
    count = cache(lambda sampler, epochs: count_steps(federation, epochs))  # a reloaded loader has a new sampler
    is_sized = False
    postponed: Any = None  # a fetcher that was given no steps

    def estimate_for_user(self: Trainer) -> int | float:
        nonlocal is_sized
        is_sized = True
        return estimate(self)

    def estimate(self: Trainer) -> int | float:
        nonlocal postponed
        if federation.participation.looks and len(federation.turns) and self.fit_loop._combined_loader is None:
            with Patch(federation.position, "turns", federation.turns[:0]):
                self.fit_loop.setup_data()  # the rule would call training_step before the optimizers exist
            postponed = self.fit_loop._data_fetcher
        steps: int | float = base.estimated_stepping_batches.fget(self)  # this also loads the training data
        if not len(federation.turns) and self.num_training_batches == float("inf"):
            self.fit_loop._combined_loader = None  # in `setup` it prefetched nothing, so the fit must load it again
        if self.max_epochs is None or self.max_epochs < 0 or self.num_training_batches != float("inf"):
            return steps
        steps = count(federation.sampler, max(self.max_epochs, 1))
        return steps if self.max_steps < 0 else min(steps, self.max_steps)

    def start(on_run_start: Callable[[], None]) -> None:
        if postponed is trainer.fit_loop._data_fetcher and postponed is not None:
            iter(postponed)
        if federation.num_clients > 1:
            watch_own_loaders(trainer, fit.patches)
        on_run_start()
        watch_schedules(federation, trainer, partial(estimate, trainer), lambda: is_sized, fit.patches)
        watch_steps(federation, trainer, fit.patches)

    fit.patches.override(trainer, estimated_stepping_batches=property(estimate_for_user))
    fit.patches.wrap(trainer.fit_loop, "on_run_start", start)
    if federation.policy.schedule_by == "client_steps":
        fit.patches.wrap(loop, "update_lr_schedulers", partial(update_per_client, trainer, fit))


def update_per_client(
    trainer: Trainer, fit: Fit, update: Callable[[str, bool], None], interval: str, update_plateau_schedulers: bool
) -> None:
    """Repeat Lightning's update of the per-step schedulers for every client that took the step."""
    if interval != "step" or update_plateau_schedulers:
        update(interval, update_plateau_schedulers)
        return
    for others_follow in reversed(range(fit.joint_step.local.schedulers.repeats)):
        with Patches() as patches:
            if others_follow and trainer.is_last_batch:  # `lr_scheduler_step` may step only then
                patches.override(trainer, is_last_batch=False)
            update_unfinished(trainer, update, interval, False)


def count_steps(federation: Federation, epochs: int) -> int:
    """The Trainer's optimizer steps in a fit; an upper bound if cohorts cannot be known in advance."""
    sampler, rule = federation.sampler, federation.participation
    rounds = epochs * sampler.rounds_per_epoch
    forecast = forecast_steps(federation, rounds)
    if forecast is not None:
        return total_steps(forecast)
    rank_zero_warn(
        f"trainer.estimated_stepping_batches is an upper bound, because the cohorts of {type(rule).__name__} "
        "are not known in advance. Set local_steps to give all rounds the same length."
    )
    bound = rounds * sampler.work.optimizer_steps_per_round(max(sampler.sizes))
    if len(federation.phases) == 1:
        return bound
    everybody = dict.fromkeys(range(federation.num_trained), 1)  # a phase may take several turns
    turns = (federation.forecast_turns(round, everybody) for round in range(rounds))
    return max(bound, total_steps(steps_per_phase(sampler, each) for each in turns))


def total_steps(rounds: Iterator[np.ndarray]) -> int:
    """A phase lasts as long as its largest client trains."""
    return sum(int(steps.max(axis=1).sum()) for steps in rounds)


def forecast_steps(federation: Federation, rounds: int) -> Iterator[np.ndarray] | None:
    """Each client's optimizer steps ``[phases, N]`` in each of the first rounds; None if the cohorts are unknown."""

    def steps_in(round: int, of_client: dict[int, int]) -> np.ndarray:
        return steps_per_phase(federation.sampler, federation.forecast_turns(round, of_client))

    forecast = federation.participation.forecast(rounds, federation.num_trained, federation.seed)
    return None if forecast is None else map(steps_in, range(rounds), forecast)
