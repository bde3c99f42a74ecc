"""Notices code that reads ``world_size``, and was probably written for DDP."""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import partial
from types import FrameType
from typing import Any

import torch

from lightning_fed._lightning import Trainer, rank_zero_warn
from lightning_fed._lightning.patches import Patches
from lightning_fed.module_state.shared_values import is_users

START_HOOKS = "on_train_start", "on_train_epoch_start"


def watch_world_size(trainer: Trainer, is_in_turn: Callable[[], bool], patches: Patches) -> None:
    """Warn if user code reads it, or the Trainer's devices, while it sets up a fit, starts an epoch or takes a step."""
    base = type(trainer)

    def is_starting() -> bool:
        return not trainer.strategy.optimizers or trainer.lightning_module._current_fx_name in START_HOOKS

    def read(name: str, self: Trainer) -> Any:
        if not torch.compiler.is_compiling() and (is_starting() or is_in_turn()):
            warn_of_read(sys._getframe(1), f"trainer.{name}")
        return getattr(base, name).fget(self)

    def get_world_size(original: Callable[..., int], *args: Any, **kwargs: Any) -> int:
        if not torch.compiler.is_compiling() and is_starting():  # in a step, it belongs to a collective call
            warn_of_read(sys._getframe(1), "torch.distributed.get_world_size()")
        return original(*args, **kwargs)

    names = "world_size", "num_devices", "device_ids"
    patches.override(trainer, **{name: property(partial(read, name)) for name in names})
    patches.wrap(torch.distributed, "get_world_size", get_world_size)


def warn_of_read(reader: FrameType, expression: str) -> None:
    if is_users(reader.f_globals.get("__name__")):
        rank_zero_warn(
            f"{reader.f_code.co_name} reads {expression}. Ranks train different clients, and gradients are not "
            "averaged over them as under DDP, so do not divide work or scale values by it."
        )
