"""Warns of a scheduler that clients step, but that the engine has not found and so cannot rewind for each of them."""

from collections.abc import Callable
from functools import wraps
from typing import Any

from torch.optim.lr_scheduler import LRScheduler

from lightning_fed._lightning import Trainer, rank_zero_warn
from lightning_fed._lightning.patches import Patches, is_patched


def watch_hidden_schedulers(trainer: Trainer, client: Callable[[], int | None], patches: Patches) -> None:
    """``client`` returns the one whose turn it is, if any."""
    original, now = LRScheduler.step, -1
    counts: dict[LRScheduler, dict[int, int]] = {}  # that each client has found in this Trainer step

    @wraps(original)
    def step(scheduler: LRScheduler, *args: Any, **kwargs: Any) -> None:
        nonlocal now
        is_hidden = not is_patched(scheduler, "step") and scheduler.last_epoch >= 0
        is_common = any(scheduler.optimizer.param_groups is each.param_groups for each in trainer.optimizers)
        if is_hidden and is_common and not (args or kwargs) and (bound := client()) is not None:
            if now != (now := trainer.fit_loop.total_batch_idx):
                counts.clear()
            counts.setdefault(scheduler, {}).setdefault(bound, scheduler.last_epoch)
            if len({*counts[scheduler].values()}) > 1:
                rank_zero_warn(
                    f"Each client advances the same {type(scheduler).__name__}, so its schedule runs too fast. Return "
                    "it from configure_optimizers, or assign it to an attribute of the module before the round begins."
                )
        original(scheduler, *args, **kwargs)

    patches.set(LRScheduler, "step", step)
