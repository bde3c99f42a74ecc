"""Keeps ``LearningRateMonitor`` after a callback that precedes it and runs per client, which may set the rate."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from lightning_fed._lightning import Callback
from lightning_fed._lightning.patches import Patches
from lightning_fed.federation.steps.hooks_in_use import START
from lightning_fed.federation.steps.module_hooks import ModuleHooks


def postpone_monitor(monitor: Callback, hooks: ModuleHooks, patches: Patches) -> None:
    """Call its ``on_train_batch_start`` after the first client's callbacks, or without them on an idle rank."""
    waiting: list[Callable[[], Any]] = []

    def then_log(call: Callable[..., Any], /, *args: Any) -> Any:
        result = call(*args)
        while waiting:
            waiting.pop()()
        return result

    patches.hide_from_copies(monitor)
    patches.wrap(monitor, START, lambda hook, *args, **kwargs: waiting.append(partial(hook, *args, **kwargs)))
    patches.wrap(hooks.callbacks, "call", then_log)
    patches.wrap(hooks, "start_all", then_log)
