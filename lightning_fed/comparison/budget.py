"""Counts what a run spends, and ends it with a validation when its budget is spent."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

from torch.optim.lr_scheduler import CosineAnnealingWarmRestarts, CyclicLR, ExponentialLR, ReduceLROnPlateau, StepLR

from lightning_fed._lightning import Trainer
from lightning_fed._lightning.patches import Patches
from lightning_fed.callbacks.gradients.sharpness_aware import SharpnessAware
from lightning_fed.checks import check_choice, check_numbers
from lightning_fed.federation.steps.rules import LocalGradient
from lightning_fed.federation.strategy import FederatedStrategy

# Each kind of budget, and the column of a history that counts it.
BUDGETS = {"rounds": "rounds", "local_steps": "steps", "bytes": "bytes", "virtual_seconds": "virtual_seconds"}
COUNTS = ("rounds", "local_steps")
# A run that has spent nothing of its budget after so many rounds never will.
MAX_IDLE_ROUNDS = 100
MAX_MISFIT = 0.1  # the share by which a run may be shorter or longer than its schedule without a warning
ENDLESS = (CosineAnnealingWarmRestarts, CyclicLR, ExponentialLR, ReduceLROnPlateau, StepLR)


def check_budget(budget: Mapping[str, float]) -> None:
    """Raise a ValueError for an unknown limit, or one that is not positive and finite."""
    for name, limit in budget.items():
        check_choice("budget", name, *BUDGETS)
        check_numbers("(0, inf)", **{f"budget.{name}": limit})
        if name in COUNTS and limit != int(limit):
            raise ValueError(f"budget.{name}={limit} must be a whole number.")


def spendable(budget: Mapping[str, float], strategy: object) -> dict[str, float]:
    """The limits that a strategy can reach: bytes need communication, and virtual seconds need a clock."""
    names = [*COUNTS]
    if isinstance(strategy, FederatedStrategy):
        names += ["bytes"] * ("*" not in strategy.federation.policy.own_parameters)
        names += ["virtual_seconds"] * (strategy.clock is not None)
    return {name: limit for name, limit in budget.items() if name in names}


class Meter:
    """Counts the work of one fit. Steps and minibatch gradients are means over all clients, idle ones included."""

    def __init__(self, trainer: Trainer) -> None:
        self.trainer = trainer
        self.strategy = trainer.strategy if isinstance(trainer.strategy, FederatedStrategy) else None
        self._steps = self._gradients = 0  # of this rank
        self._global_step = trainer.global_step
        self._patches = Patches()
        for rule in self.strategy.local_rules if self.strategy else ():
            if rule.takes_second_pass:
                self._patches.wrap(rule, "after_backward", self._count_passes)

    def close(self) -> None:
        """Stop counting the additional passes of local rules."""
        self._patches.close()

    def _count_passes(self, after_backward: Callable[[LocalGradient], None], gradient: LocalGradient) -> None:
        def recompute() -> None:
            self._gradients += len(gradient.clients)
            gradient.recompute()

        after_backward(replace(gradient, recompute=recompute))

    def count_batch(self) -> None:
        """Count the Trainer step that has just ended."""
        if self.strategy is not None:
            parts = self.strategy.joint_batch.parts
            self._steps += sum(part.steps_optimizer for part in parts)
            self._gradients += len(parts)
            return
        callbacks: list[Any] = self.trainer.callbacks  # type: ignore[attr-defined]
        sharpness = [each for each in callbacks if isinstance(each, SharpnessAware) and each.rho > 0]
        self._gradients += 1 + sum(self._global_step % each.every_n_steps == 0 for each in sharpness)
        self._steps += self.trainer.global_step > self._global_step
        self._global_step = self.trainer.global_step

    def spent(self, *, gather: bool = True) -> dict[str, float]:
        """Totals by history column. With ``gather`` it is a collective call; without, the means are this rank's."""
        strategy = self.strategy
        counts = [[self._steps, self._gradients, 1 if strategy is None else len(strategy.exchange.clients)]]
        if strategy is not None and gather:
            counts = strategy.federation.ranks.gather_plain(counts[0])
        steps, gradients, clients = map(sum, zip(*counts))
        return {
            "rounds": self.trainer.current_epoch + 1 if strategy is None else strategy.round,
            "steps": steps / max(clients, 1),
            "gradients": gradients / max(clients, 1),
            "bytes": 0 if strategy is None else strategy.exchange.total_bytes,
            "virtual_seconds": 0.0 if strategy is None or strategy.clock is None else strategy.clock.elapsed,
        }


class Budget:
    """Replaces the Trainer's limits during a fit; if its strategy can spend none of the budget, they stay."""

    def __init__(self, limits: Mapping[str, float], meter: Meter) -> None:
        self.meter, self.trainer = meter, meter.trainer
        self.limits = spendable(limits, meter.strategy)
        loop = self.trainer.fit_loop
        # Optimizers are configured by now, so schedules have taken their length from the configured limits.
        self._planned_epochs, self._planned_steps = loop.max_epochs or -1, loop.max_steps
        if self.limits:
            loop.max_epochs, loop.epoch_loop.max_steps = int(self.limits.get("rounds", -1)), -1
            loop.min_epochs, loop.epoch_loop.min_steps = 0, None

    def after_batch(self, batch_idx: int) -> None:
        """If this Trainer step is the last one, validate after it and stop; a collective call."""
        trainer, strategy = self.trainer, self.meter.strategy
        ends_epoch = trainer.is_last_batch or batch_idx + 1 == trainer.num_training_batches
        epochs = trainer.current_epoch + ends_epoch
        is_last = 0 < (trainer.max_epochs or -1) <= epochs or 0 < trainer.max_steps <= trainer.global_step
        if trainer.should_stop:  # for example by a time limit
            trainer.check_val_every_n_epoch = 1
        if self._is_spent(ends_epoch) or is_last:
            trainer.check_val_every_n_epoch = 1
            # A fault-tolerant rank that stops also stops its peers, which may have rounds left.
            if not (is_last and strategy is not None and strategy.is_elastic):
                trainer.should_stop = True
        elif 0 < self._planned_epochs <= epochs or 0 < self._planned_steps <= trainer.global_step:
            self._check_schedules()

    def _is_spent(self, ends_epoch: bool) -> bool:
        strategy = self.meter.strategy
        if not self.limits:
            return False
        if strategy is not None and not strategy.joint_batch.is_last_of_round:
            can_cut_round = not strategy.is_elastic and len(strategy.phases) == 1
            limit = self.limits.get("local_steps")
            return can_cut_round and limit is not None and self.meter.spent()["steps"] >= limit
        spent = self.meter.spent(gather="local_steps" in self.limits)
        if strategy is None and not ends_epoch:
            spent["rounds"] -= 1
        if spent["rounds"] >= MAX_IDLE_ROUNDS and not any(spent[BUDGETS[name]] for name in self.limits):
            raise ValueError(
                f"Nothing of budget={self.limits} was spent in {MAX_IDLE_ROUNDS} rounds, so the run would never end. "
                "Add a budget of rounds or local_steps."
            )
        return any(spent[BUDGETS[name]] >= limit for name, limit in self.limits.items())

    def misfit_schedule(self) -> str:
        """After the last step: words for a schedule that was sized for a longer or shorter run, if there is one."""
        trainer = self.trainer
        lengths = (trainer.current_epoch, self._planned_epochs), (trainer.global_step, self._planned_steps)
        of_run = max((done / planned for done, planned in lengths if planned > 0), default=1.0)
        for config in trainer.lr_scheduler_configs if self.limits else ():
            length = length_of(config.scheduler)
            share = config.scheduler.last_epoch / length if length else of_run
            if not isinstance(config.scheduler, ENDLESS) and min(abs(share - 1), abs(of_run - 1)) > MAX_MISFIT:
                return f"{type(config.scheduler).__name__} at {share:.0%} of its planned length"
        return ""

    def _check_schedules(self) -> None:
        """Raise a ValueError if training would continue after the end of a learning-rate schedule."""
        for config in self.trainer.lr_scheduler_configs:
            length = length_of(config.scheduler)
            if length is not None and config.scheduler.last_epoch >= length:
                raise ValueError(
                    f"{type(config.scheduler).__name__} ends after {length} {config.interval}s, before "
                    f"budget={self.limits} is spent. Lengthen the schedule, or use a budget of rounds."
                )


def length_of(scheduler: object) -> int | None:
    """The steps of a cosine or one-cycle schedule."""
    return getattr(scheduler, "total_steps", getattr(scheduler, "T_max", None))
