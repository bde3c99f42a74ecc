"""Warns of learning rates and layer flags that steps set, which a site without work does not follow as a rank would."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.federation.steps.idle_ranks import numbers_in
from lightning_fed.federation.steps.idle_steps import has_unequal_work
from lightning_fed.federation.steps.local_step import LocalStep

SCHEDULED = {"lr", "momentum", "betas"}  # the numbers that torch's schedulers set


class StepSettings:
    """Compares these, and the schedulers' positions, before and after each step."""

    def __init__(self, local: LocalStep) -> None:
        self._local = local
        self._before: tuple[Any, Any, dict[Any, float], Any] = None, None, {}, None
        self._has_warned = False

    def record(self) -> None:
        local = self._local
        counts = [attributes.get("last_epoch") for attributes, _ in local.schedulers.attributes()]
        groups = numbers_in(local.bank.training.entries.hyperparameters())
        numbers = {(number, key): value for number, group in enumerate(groups) for key, value in group.items()}
        self._before = local.federation.position.joint_batch.phase, counts, numbers, local.flags.state(False)

    def _has_changed(self) -> bool:
        """Whether the step has changed anything that no scheduler or new phase explains."""
        old_phase, old_counts, old_numbers, old_flags = self._before
        self.record()
        phase, counts, numbers, flags = self._before
        changed = {key for (number, key), value in numbers.items() if old_numbers.get((number, key)) != value}
        if counts != old_counts:
            changed = changed - self._scheduled() if self._local.schedulers.are_of_torch() else set()
        return phase == old_phase and (bool(changed) or flags != old_flags)

    def _scheduled(self) -> set[str]:
        """The keys that torch's schedulers explain: not the rate, if it is no longer one that they have set."""
        states = [each for each, _ in self._local.schedulers.attributes() if each.keys() >= {"_last_lr", "optimizer"}]
        known = {float(rate or 0) for each in states for rate in each["_last_lr"]}
        rates = {float(group["lr"] or 0) for each in states for group in each["optimizer"].param_groups}
        return SCHEDULED if rates <= known else SCHEDULED - {"lr"}

    def run_step(self, run: Callable[..., Any], *args: Any) -> Any:
        """Compare before Lightning's schedulers too, whose update would hide a step's own change of the rate."""
        outputs = run(*args)
        self.compare()
        return outputs

    def compare(self) -> None:
        if not self._has_warned and self._has_changed() and has_unequal_work(self._local.federation):
            self._has_warned = True
            rank_zero_warn(
                "Steps set the learning rate, another optimizer setting, requires_grad or a layer's mode, but sites "
                "take unequal numbers of steps. What an earlier step has left follows the site's own steps, not the "
                "largest site's as in a simulation. Use a scheduler or an epoch hook, or derive it from global_step at "
                "the start of each step."
            )
