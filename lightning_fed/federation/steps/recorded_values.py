"""Notices a callback that logs, once per Trainer step, a number that each client's step has written into it."""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable
from typing import Any

import torch

from lightning_fed._lightning import Callback
from lightning_fed._lightning.patches import Patch, Patches
from lightning_fed.federation.clients.callback_numbers import numbers_in, stores_in
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.steps.hooks_in_use import END, START, is_in_use

WATCHED_STEPS = 128  # a monitor often logs every 50th or 100th


class RecordedValues:
    """Compares what ``on_train_batch_end`` logs with the floats that have appeared in its callback during the step."""

    def __init__(self, callback: Callback, federation: Federation, patches: Patches) -> None:
        self._callback, self._federation, self._steps_left = callback, federation, WATCHED_STEPS
        self._before: dict[str, Any] = {}
        self._place: tuple[int, int] | None = None  # of the last call: the epoch, and the validation steps so far
        patches.hide_from_copies(callback)
        patches.wrap(callback, END, self._end)
        if is_in_use(START, callback, Callback):
            patches.wrap(callback, START, self._start)

    def _numbers(self) -> dict[str, Any]:
        """The objects themselves: an assignment replaces them."""
        stores = stores_in("", self._callback, self._federation.bank.own.detector.common)
        found = ((f"{each.name}.{key}", value) for each in stores for key, value in numbers_in(each).items())
        return {path: value for path, value in found if is_float(value)}

    def _start(self, hook: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        result = hook(*args, **kwargs)
        self._before = self._numbers() if self._steps_left else {}
        return result

    def _end(self, hook: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if not self._steps_left:
            return hook(*args, **kwargs)
        self._steps_left -= 1
        trainer: Any = self._federation.bank.module.trainer
        place = trainer.current_epoch, trainer.fit_loop.epoch_loop.val_loop.batch_progress.total.ready
        follows_step, self._place = place == self._place, place  # else hooks of epochs or validation may have written
        now = self._numbers() if follows_step and len(self._federation.position.joint_batch.parts) > 1 else {}
        log = type(trainer._results).log
        written = [value for path, value in now.items() if value is not self._before.get(path)]

        def watched(results: Any, fx: str, name: str, value: Any, *others: Any, **options: Any) -> None:
            if self._steps_left and is_float(value) and any(are_same(value, each) for each in written):
                self._warn(name)
            log(results, fx, name, value, *others, **options)

        with Patch(type(trainer._results), "log", watched):  # on the class, since the hook may copy or save it
            result = hook(*args, **kwargs)
        self._before = self._numbers()
        return result

    def _warn(self, name: str) -> None:
        self._steps_left = 0
        warnings.warn(
            f"{type(self._callback).__name__}.on_train_batch_end runs once per Trainer step and logs {name!r}, which "
            "the clients' steps write in turn, so it may be only the last client's value. Set `runs_per_client = True` "
            "on its class to log the mean over clients, or False if that is enough.",
            stacklevel=1,
        )


def is_float(value: Any) -> bool:
    return isinstance(value, float) or (torch.is_tensor(value) and value.is_floating_point() and value.numel() == 1)


def are_same(logged: Any, written: Any) -> bool:
    """Lightning converts what is logged to float32. Zero could be a coincidence."""
    try:
        first, second = (each.item() if torch.is_tensor(each) else each for each in (logged, written))
    except RuntimeError:  # such as a tensor that has escaped from vmap
        return False
    return bool(first) and math.isclose(first, second, rel_tol=1e-7)
