"""Charges the planned steps to the accountants, and enforces ``max_epsilon`` and ``target_epsilon``.

Shapes: N = clients.
"""

from __future__ import annotations

import math

import numpy as np

from lightning_fed._lightning import Trainer, rank_zero_info, rank_zero_warn
from lightning_fed.features.sample_privacy.accountants import Accountants, PerClientAccountants
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.plan.joint_batch import JointBatch
from lightning_fed.federation.plan.step_counts import steps_per_phase
from lightning_fed.federation.privacy_options import SampleLevelPrivacy


class Budget:
    """The budget of one fit. It reads only the public round plan, so all ranks agree.

    A fault-tolerant site cannot know who trains, so it charges and limits only its own clients.

    Attributes:
        per_pass: each client's optimizer steps in a pass over its data, the inverse of its sampling rate, ``[N]``.
    """

    def __init__(self, privacy: SampleLevelPrivacy, accountants: Accountants, federation: Federation) -> None:
        self._privacy, self._accountants, self._federation = privacy, accountants, federation
        work, sizes = federation.sampler.work, federation.sampler.sizes
        self.per_pass = np.array([math.ceil(work.batches_per_pass(size) / work.accumulate) for size in sizes])
        self._round: tuple[int, np.ndarray] | None = None  # a round, and each client's steps in it
        self._approved_N: np.ndarray | None = None  # further steps that are known to stay within the target
        self._is_charged_N = np.isin(np.arange(len(sizes)), federation.exchange.clients) | (
            not federation.ranks.is_elastic
        )
        self._limit = "max_epsilon", privacy.max_epsilon

    def check_target(self, trainer: Trainer) -> None:
        """Before a round, find out whether ``target_epsilon`` limits the rest of the fit."""
        if (target := self._privacy.target_epsilon) is not None:
            self._approved_N = self._steps_until_end(trainer, self._steps_in(self._federation.round))
            self._meet_target(target, self._approved_N)

    def charge(self, joint: JointBatch, trainer: Trainer) -> None:
        """Charge an optimizer step, at its first minibatch, to all clients that take it on any rank."""
        step, within = divmod(joint.index, self._federation.sampler.work.accumulate)
        if within or (joint.round < self._federation.position.first_round and not joint.parts):
            return
        is_new = self._round is None or self._round[0] != joint.round
        if self._round is None or is_new:
            self._round = joint.round, self._steps_in(joint.round)
        left_N = np.maximum(self._round[1] - step, 0)
        takes_N = np.minimum(left_N, 1)
        if (target := self._privacy.target_epsilon) is not None:
            if self._approved_N is None or (takes_N > self._approved_N).any():
                self._approved_N = np.maximum(self._steps_until_end(trainer, left_N), takes_N)
                self._meet_target(target, self._approved_N)
            self._approved_N = self._approved_N - takes_N
        if self._federation.ranks.is_elastic and not joint.parts:
            return
        if is_new and (excess := self.excess(left_N)):
            is_target = self._limit[0] == "target_epsilon"
            fix = (
                "Use the last checkpoint's model"
                if is_target
                else "Raise max_epsilon, or take fewer local steps per round"
            )
            raise ValueError(f"{excess}. {fix}.")
        self._accountants.add(self.per_pass, takes_N * self._is_charged_N)

    def excess(self, steps_N: np.ndarray | None = None) -> str:
        """Who would exceed ``max_epsilon`` with these steps, by default the next round's; empty if nobody would."""
        (setting, limit), round = self._limit, self._federation.round
        if limit is None:
            return ""
        steps_N = self._steps_in(round) if steps_N is None else steps_N
        epsilons = self._accountants.epsilons(after=(self.per_pass, steps_N)) * self._is_charged_N
        if epsilons.max() <= limit:
            return ""
        return (
            f"Round {round} would take client {epsilons.argmax()} to epsilon={epsilons.max():.4g}, "
            f"above {setting}={limit}"
        )

    def _steps_in(self, round: int) -> np.ndarray:
        sampler = self._federation.sampler
        return np.asarray(steps_per_phase(sampler, sampler.turns_in(round)).sum(axis=0))

    def _steps_until_end(self, trainer: Trainer, left_N: np.ndarray) -> np.ndarray:
        """Each client's steps in the rest of the fit, given those that are left of this round."""
        federation, end, steps = self._federation, math.inf, math.inf
        if trainer.max_epochs is not None and trainer.max_epochs >= 0:
            epochs = trainer.max_epochs - trainer.current_epoch
            end = federation.epoch_start + epochs * federation.sampler.rounds_per_epoch
        if trainer.max_steps >= 0:
            steps = trainer.max_steps - trainer.global_step
        if end == steps == math.inf:
            raise ValueError("target_epsilon needs the length of the fit. Set the Trainer's max_epochs or max_steps.")
        total_N, round = np.zeros_like(left_N), federation.round
        while round < end and steps > 0:
            now_N = left_N if round == federation.round else self._steps_in(round)
            total_N += np.minimum(now_N, steps).astype(np.int64)
            round, steps = round + 1, steps - max(now_N.max(), 1)
        return total_N

    def _meet_target(self, target: float, steps_N: np.ndarray) -> None:
        accountants = self._accountants
        if isinstance(accountants, PerClientAccountants):
            steps_N = steps_N * self._is_charged_N
            accountants.calibrate(target, self.per_pass, steps_N)
            if noises := sorted(filter(None, accountants.noises.tolist())):
                rank_zero_info(f"target_epsilon={target} gives noise multipliers from {noises[0]} to {noises[-1]}.")
        elif accountants.noise_multiplier is None:
            accountants.calibrate(target, self.per_pass, steps_N)
            for first in self._federation.ranks.first_entered("noise", accountants.noise_multiplier).values():
                accountants.noise_multiplier = first  # sites that start late plan other steps
            rank_zero_info(f"target_epsilon={target} gives noise_multiplier={accountants.noise_multiplier}.")
        if (epsilon := accountants.epsilons(after=(self.per_pass, steps_N)).max()) > target:
            if self._federation.ranks.are_sites:  # rounds lost in a crash, or smaller sites, have used the budget up
                if target < (self._limit[1] or math.inf):
                    self._limit = "target_epsilon", target
                rank_zero_warn(f"This fit would reach epsilon={epsilon:.4g}, so it stops at target_epsilon={target}.")
                return
            raise ValueError(
                f"This fit would reach epsilon={epsilon:.4g}, above target_epsilon={target}, because the noise was "
                "chosen for a shorter run. Keep the original max_epochs and max_steps, or start a new run."
            )
