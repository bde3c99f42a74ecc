"""Notices code that reads ``world_size``, and was probably written for DDP."""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import partial
from typing import Any

import torch

from lightning_fed._lightning import Trainer, rank_zero_warn
from lightning_fed._lightning.patches import Patches
from lightning_fed.module_state.shared_values import is_users

START_HOOKS = "on_train_start", "on_train_epoch_start"


def watch_world_size(trainer: Trainer, is_in_turn: Callable[[], bool], patches: Patches) -> None:
    """Warn if user code reads it, or the Trainer's devices, while it sets up a fit, starts an epoch or takes a step."""
    base = type(trainer)

    def applies() -> bool:
        is_set_up = bool(trainer.strategy.optimizers)
        return not is_set_up or is_in_turn() or trainer.lightning_module._current_fx_name in START_HOOKS

    def read(name: str, self: Trainer) -> Any:
        if not torch.compiler.is_compiling() and applies() and is_users(sys._getframe(1).f_globals.get("__name__")):
            rank_zero_warn(
                f"{sys._getframe(1).f_code.co_name} reads trainer.{name}. Ranks train different clients, and gradients "
                "are not averaged over them as under DDP, so do not divide work or scale values by it."
            )
        return getattr(base, name).fget(self)

    names = "world_size", "num_devices", "device_ids"
    patches.override(trainer, **{name: property(partial(read, name)) for name in names})
