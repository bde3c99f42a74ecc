"""Keeps ``ReduceLROnPlateau`` from spending its patience on validations of a global model that it has already seen."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any

from torch.optim.lr_scheduler import ReduceLROnPlateau

from lightning_fed._lightning import Trainer
from lightning_fed._lightning.patches import Patches
from lightning_fed.federation.federation import Federation

KEY = "checked_round"  # an attribute of the scheduler, and so in its state


def step_once_per_round(
    trainer: Trainer, federation: Federation, is_of_global_model: Callable[[str], bool], patches: Patches
) -> None:
    """Within a round, skip a step with a validation's score unless a round has ended since the last one."""

    def follows_validation(scheduler: ReduceLROnPlateau) -> bool:
        if trainer.validating:  # a hook steps it
            return is_of_global_model("")
        configs = (each for each in trainer.lr_scheduler_configs if each.scheduler is scheduler)
        names = [each.monitor for each in configs if each.monitor and each.interval == "step"]
        return any(map(is_of_global_model, names))

    method = ReduceLROnPlateau.step

    @wraps(method)
    def step(scheduler: ReduceLROnPlateau, /, *args: Any, **kwargs: Any) -> None:
        if follows_validation(scheduler):
            if federation.joint_index and vars(scheduler).get(KEY, 0) == federation.round:
                return
            vars(scheduler)[KEY] = federation.round
        method(scheduler, *args, **kwargs)

    patches.set(ReduceLROnPlateau, "step", step)
