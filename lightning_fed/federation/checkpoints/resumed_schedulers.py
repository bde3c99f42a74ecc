"""Schedulers that Lightning does not restore completely: those in the module's attributes or in other schedulers."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from lightning_fed._lightning import LightningModule, rank_zero_warn
from lightning_fed._lightning.patches import Patches
from lightning_fed.federation.steps.scheduler_steps import schedulers_in


def watch_unsaved_schedulers(module: LightningModule, patches: Patches) -> None:
    """For a resumed fit: checkpoints hold only the schedulers that ``configure_optimizers`` returns."""
    saved = [config.scheduler for config in module.trainer.lr_scheduler_configs]
    saved += [inner for each in saved if hasattr(each, "__dict__") for inner in schedulers_in(each)]
    unsaved: list[Any] = [each for each in schedulers_in(module) if each not in saved]

    def run_epoch(advance: Callable[[], None]) -> None:
        if names := [type(each).__name__ for each in unsaved if getattr(each, "last_epoch", None) == 0]:
            rank_zero_warn(
                f"The module's {names[0]} starts anew after resuming, as in plain Lightning, because "
                "configure_optimizers does not return it. Save its state_dict in on_save_checkpoint, and load it."
            )
        unsaved.clear()
        advance()

    if unsaved:
        patches.wrap(module.trainer.fit_loop, "advance", run_epoch)
