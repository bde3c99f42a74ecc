"""Tells user code how long an epoch is where cohorts make lengths differ, so that Lightning knows of none."""

from __future__ import annotations

import sys
import warnings
from collections.abc import Callable
from math import inf
from typing import Any

from torch.compiler import is_compiling

from lightning_fed._lightning import PACKAGE
from lightning_fed._lightning.patches import Patch, Patches
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.plan.sources.sizes import ENDLESS
from lightning_fed.module_state.shared_values import is_users

PROGRESS_BAR = f"{PACKAGE}.callbacks.progress.progress_bar"


class EpochLength:
    """Provides ``trainer.num_training_batches`` during one fit."""

    def __init__(self, federation: Federation, trainer: Any, patches: Patches) -> None:
        self._federation, self._trainer = federation, trainer
        self._has_total = self._has_epoch = self._is_starting = False
        self._known: dict[int, int] = {}  # of the current epoch, by its number
        base = type(trainer)

        def num_training_batches(trainer: Any) -> Any:
            steps = base.num_training_batches.fget(trainer)
            may_differ = (steps == inf or not is_compiling()) and "sampler" in vars(federation)
            if not may_differ:
                return steps
            if (reader := sys._getframe(1).f_globals.get("__name__", "")) == PROGRESS_BAR:
                self._has_total |= steps != inf  # Lightning's rich bar fails if a later epoch has none
                return self.steps() if self._has_total and steps == inf else steps
            return self.shown(steps) if is_users(reader) else steps

        patches.override(trainer, num_training_batches=property(num_training_batches))
        patches.wrap(trainer.fit_loop, "on_advance_start", self._start_epoch)
        patches.wrap(trainer.fit_loop.epoch_loop, "on_advance_end", self._end_batch)

    def _start_epoch(self, start: Callable[[], None]) -> None:
        self._has_epoch = True
        with Patch(self, "_is_starting", not self._trainer.fit_loop.restarted_mid_epoch):
            start()

    def _end_batch(self, end: Callable[..., None], *args: Any) -> None:
        self._has_epoch = True  # a resumed fit may begin here
        end(*args)

    def shown(self, steps: float) -> float:
        """What user code gets if Lightning knows of these steps; warns if a step asks and clients are unequal."""
        fit = self._trainer.strategy.fit
        is_in_step = not is_compiling() and fit.is_within_joint_step
        if is_in_step and len(self._federation.phases) == 1:
            local = fit.joint_step.local
            is_early = local.part is not None and local.part.is_last and not local.joint.is_last_of_round
            if is_early or (local.part is not None and self._may_store(local.joint)):
                warnings.warn(
                    "A step or its hook reads the number of minibatches in an epoch, which is that of the largest "
                    "client. A smaller client's batch_idx ends earlier, and so does a schedule that divides by that "
                    "number. Use trainer.is_last_batch for a client's end, or set local_steps.",
                    stacklevel=1,
                )
        elif is_in_step and self._federation.phases[-1].after_mix:
            warnings.warn(
                "Fine-tuning counts in the number of minibatches in an epoch, which a step or its hook reads. So a "
                "schedule that divides by that number depends on how often clients are fine-tuned.",
                stacklevel=1,
            )
        steps = self.steps() if steps == inf else steps
        hook = not is_compiling() and self._federation.num_clients > 1 and self._trainer.model._current_fx_name
        if hook == "on_train_epoch_end" and self._federation.bank.own.num_results() > steps:
            warnings.warn(
                f"{hook} reads the number of Trainer steps in an epoch, but the module's lists hold the outputs of "
                "several clients per step. For a mean, divide by the length of the list.",
                stacklevel=1,
            )
        return steps

    def _may_store(self, joint: Any) -> bool:
        """Whether it is the first step, which may keep the length for later ones, of a round with unequal clients."""
        if joint.round or joint.index:
            return False
        sampler = self._federation.sampler
        work = {each for each in zip(sampler.sizes, sampler.turns_in(0)[0].tolist()) if each[1]}
        return len({sampler.work.batches_per_phase(*each) for each in work}) > 1

    def steps(self) -> float:
        """The Trainer steps of the current epoch; until its cohorts are known, as if all clients took part."""
        federation, sampler, epoch = self._federation, self._federation.sampler, self._trainer.current_epoch
        if sampler.max_steps_per_epoch >= ENDLESS:
            return inf
        if epoch in self._known:
            return self._known[epoch]
        batches = self._trainer.fit_loop.epoch_loop.batch_progress
        if self._has_epoch and not self._is_starting and batches.is_last_batch:
            return int(batches.current.ready)
        ended = batches.current.ready - self._trainer.strategy.fit.is_within_joint_step
        done = 0 if self._is_starting else min(ended, batches.current.processed)  # clients' end hooks find one more
        if self._has_epoch and done and federation.round == federation.epoch_start and not federation.joint_index:
            return done  # it has ended early
        if not (self._has_epoch and sampler.knows_later_rounds and (sampler.foresees or federation.has_asked_rule)):
            of_all = federation.forecast_turns(federation.round, dict.fromkeys(range(federation.num_trained), 1))
            return max(
                sampler.max_steps_per_epoch, sampler.rounds_per_epoch * sum(map(sampler.joint_steps_for, of_all))
            )
        rounds = range(federation.round, federation.epoch_start + sampler.rounds_per_epoch)
        planned = sum(sampler.joint_steps_for(turns) for round in rounds for turns in sampler.turns_in(round))
        self._known = {epoch: done - federation.joint_index + planned}
        return self._known[epoch]
