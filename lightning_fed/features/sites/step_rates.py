"""Warns of learning rates that steps set by hand, which a site without work does not follow as a rank would."""

from __future__ import annotations

from typing import Any

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.federation.steps.local_step import LocalStep


class StepRates:
    """Compares the rates and the schedulers' positions before and after each step."""

    def __init__(self, local: LocalStep) -> None:
        self._local = local
        self._before: tuple[Any, Any] = None, None
        self._has_warned = False

    def record(self) -> None:
        local = self._local
        counts = [attributes.get("last_epoch") for attributes, _ in local.schedulers.attributes()]
        self._before = (local.federation.position.joint_batch.phase, counts), local.rates()

    def end_batch(self) -> None:
        federation, (position, rates) = self._local.federation, self._before
        self.record()
        if self._has_warned or self._before[0] != position or self._before[1] == rates:
            return
        sampler = federation.sampler
        lengths = {*map(sampler.work.batches_per_phase, sampler.sizes)}
        if len(lengths) > 1 or len(federation.cohort) < federation.num_clients:
            self._has_warned = True
            rank_zero_warn(
                "Steps set the learning rate, but sites take unequal numbers of steps. A rate that an earlier step has "
                "left follows the site's own steps, not the largest site's as in a simulation. Use a scheduler, or "
                "compute the rate from global_step before the update."
            )
