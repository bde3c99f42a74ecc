"""Warns of learning rates and layer flags that steps set, which a site without work does not follow as a rank would."""

from __future__ import annotations

from typing import Any

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.federation.steps.local_step import LocalStep


class StepSettings:
    """Compares these, and the schedulers' positions, before and after each step."""

    def __init__(self, local: LocalStep) -> None:
        self._local = local
        self._before: tuple[Any, Any] = None, None
        self._has_warned = False

    def record(self) -> None:
        local = self._local
        counts = [attributes.get("last_epoch") for attributes, _ in local.schedulers.attributes()]
        groups = local.bank.training.entries.hyperparameters()
        numbers = [group[key] for group, keys in groups for key in keys if type(group[key]) in (int, float)]
        self._before = (local.federation.position.joint_batch.phase, counts), (numbers, local.flags.state(False))

    def end_batch(self) -> None:
        federation, (position, settings) = self._local.federation, self._before
        self.record()
        if self._has_warned or self._before[0] != position or self._before[1] == settings:
            return
        sampler = federation.sampler
        lengths = {*map(sampler.work.batches_per_phase, sampler.sizes)}
        if len(lengths) > 1 or len(federation.cohort) < federation.num_clients:
            self._has_warned = True
            rank_zero_warn(
                "Steps set the learning rate, another optimizer setting, requires_grad or a layer's mode, but sites "
                "take unequal numbers of steps. What an earlier step has left follows the site's own steps, not the "
                "largest site's as in a simulation. Use a scheduler or an epoch hook, or derive it from global_step at "
                "the start of each step."
            )
