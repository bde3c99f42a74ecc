"""Notices training code that reads ``global_step``, and was probably written for an ordinary fit."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any

import torch

from lightning_fed._lightning import Trainer
from lightning_fed._lightning.patches import Patches
from lightning_fed.module_state.shared_values import is_users


def on_step_read(trainer: Trainer, notify: Callable[[str], None], patches: Patches) -> None:
    """Pass on the name of each user function that reads ``global_step``."""
    base: Any = type(trainer)

    def global_step(self: Trainer) -> Any:
        if torch.compiler.is_compiling():
            return base.global_step.fget(self)
        frame = sys._getframe(1)
        while frame.f_code.co_name == "global_step" and frame.f_back:  # the module's property, or another watcher's
            frame = frame.f_back
        if is_users(frame.f_globals.get("__name__", "")):
            notify(frame.f_code.co_name)
        return base.global_step.fget(self)

    patches.override(trainer, global_step=property(global_step))


def watch_step_reads(trainer: Trainer, report: Callable[[str], None], patches: Patches) -> None:
    """After the first training batch in which user code reads ``global_step``, report the name of its function."""
    own, readers, loop = patches.enter_context(Patches()), list[str](), trainer.fit_loop.epoch_loop

    def note(reader: str) -> None:
        if not readers and trainer.training and loop.batch_progress.total.ready > loop.batch_progress.total.completed:
            readers.append(reader)

    def after_batch(on_advance_end: Callable[..., None], *args: Any) -> None:
        if readers and readers[0]:
            report(readers[0])
            readers[0] = ""  # a later wrapper may go on calling this one
            own.close()
        on_advance_end(*args)

    on_step_read(trainer, note, own)
    own.wrap(loop, "on_advance_end", after_batch)
