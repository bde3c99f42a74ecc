"""Notices an ``on_train_batch_end`` that uses the learning rate before the schedulers' step, unlike in Lightning."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from lightning_fed._lightning import Trainer, rank_zero_warn
from lightning_fed._lightning.patches import Patches


def watch_rate_reads(trainer: Trainer, is_outdated: Callable[[], bool], patches: Patches) -> None:
    """Warn if code asks the Trainer or the module for optimizers or schedulers while ``is_outdated()``."""
    has_warned = False

    def read(getter: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        nonlocal has_warned
        if is_outdated() and not has_warned:
            has_warned = True
            rank_zero_warn(
                "on_train_batch_end runs before the scheduler's step, unlike in plain Lightning, because the program "
                "has its own lr_scheduler_step or scheduler.step, or because fine-tuning or MoDeST's aggregation ends "
                "the epoch. It sees the rate of the step just taken. To read or set the next rate, use "
                "on_train_batch_start."
            )
        return getter(*args, **kwargs)

    def watched(name: str) -> property:
        original = getattr(type(trainer), name)
        return property(lambda self: read(original.fget, self), original.fset)

    patches.override(trainer, optimizers=watched("optimizers"), lr_scheduler_configs=watched("lr_scheduler_configs"))
    patches.wrap(trainer.lightning_module, "optimizers", read)
