"""Keeps ``EarlyStopping`` from spending its patience on a model that it has already seen."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from lightning_fed._lightning import EarlyStopping, Trainer
from lightning_fed._lightning.patches import Patches

KEY = "checked_round"  # in the callback's state


def check_once_per_round(
    callback: EarlyStopping,
    position: Callable[[], tuple[int, int]],
    is_of_training: Callable[[str], bool],
    patches: Patches,
) -> None:
    """Skip a check within a round unless a round has ended since the last one, or the metric is one of training.

    Args:
        callback: that monitors a model which changes only at the end of a round.
        position: returns the completed rounds and the steps since, the same on all ranks.
        is_of_training: tells that of a metric.
        patches: that last until the fit ends.
    """
    checked = {KEY: position()[0]}

    def check(method: Callable[[Trainer], None], trainer: Trainer) -> None:
        rounds, steps = position()
        is_due = is_of_training(callback.monitor) or rounds != checked[KEY]  # may differ at a new site
        if not steps or trainer.strategy.reduce_boolean_decision(is_due, all=False):
            checked[KEY] = rounds
            method(trainer)

    def load(method: Callable[[dict[str, Any]], None], state: dict[str, Any]) -> None:
        checked[KEY] = state.get(KEY, 0)
        method({name: value for name, value in state.items() if name != KEY})

    patches.wrap(callback, "_run_early_stopping_check", check)
    patches.wrap(callback, "state_dict", lambda method: method() | checked)
    patches.wrap(callback, "load_state_dict", load)
    patches.hide_from_copies(callback)
