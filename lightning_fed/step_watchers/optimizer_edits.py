"""Warns if an epoch hook edits an optimizer's state, which at that time is only one client's."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from math import inf
from typing import Any

from torch import Tensor

from lightning_fed._lightning import Trainer, rank_zero_warn
from lightning_fed._lightning.patches import Patches


def watch_optimizer_edits(trainer: Trainer, patches: Patches) -> None:
    """Compare the state around the hooks that start and end an epoch."""

    def watched(is_start: bool, hooks: Callable[[], None]) -> None:
        before = [(each, each.state, versions_in(each.state)) for each in trainer.optimizers]
        hooks()
        for optimizer, state, versions in before:
            is_replaced = is_start and not optimizer.state  # at the end of an epoch, the engine may replace it
            now = {} if is_replaced else versions_in(state)
            if any(now.get(key, inf) > version for key, version in versions.items()):
                rank_zero_warn(
                    "An epoch hook has changed the optimizer's state, which reaches at most one client. Change it in "
                    "the module's on_train_batch_start, which runs for each client, or pass optimizer_state='reset'."
                )

    patches.wrap(trainer.fit_loop, "on_advance_start", partial(watched, True))
    patches.wrap(trainer.fit_loop, "on_advance_end", partial(watched, False))


def versions_in(state: dict[Any, Any]) -> dict[tuple[int, str], int]:
    """How often each tensor in the parameters' entries has been written."""
    of_parameters = [(id(key), own) for key, own in state.items() if isinstance(key, Tensor) and isinstance(own, dict)]
    values = {(key, name): value for key, own in of_parameters for name, value in own.items()}
    return {key: value._version for key, value in values.items() if type(value) is Tensor and not value.is_inference()}
