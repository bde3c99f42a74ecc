"""Overrides of ``self.log``, and calls that do not look it up on the module, such as ``super().log``."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any

from torchmetrics import Metric

from lightning_fed._lightning import LightningModule
from lightning_fed._lightning.patches import Patch, without_patches


def redirected_logs(module: Any, log: Callable[..., None]) -> AbstractContextManager[None]:
    """Inside, whatever reaches the Trainer's results goes to ``log``, which has the signature of ``self.log``."""
    results = getattr(getattr(module, "_trainer", None), "_results", None)
    return nullcontext() if results is None else Patch(results, "log", partial(pass_on, module, log, results.log))


def pass_on(module: Any, log: Any, original: Any, hook: str, name: str, value: Any, **options: Any) -> None:
    if isinstance(value, Metric) and all(value is not each for each in module.modules()):  # such as a callback's
        original(hook, name, value, **options)
        return
    del options["sync_dist_fn"], options["metric_attribute"]  # the latter may be relative to a nested module
    log(name, value, **options)


def overrides_log(module: LightningModule) -> bool:
    if "log" in vars(module) and "log" in without_patches(module, vars(module)):
        return True
    return next(kind for kind in type(module).__mro__ if "log" in vars(kind)) is not LightningModule


def log_of(caller: Any, module: Any, caught: Any, plain: Any, /, *args: Any, **kwargs: Any) -> None:
    """Replaces ``LightningModule.log``, which other modules than the caught one may call too."""
    caught(*args, **kwargs) if caller is module else plain(caller, *args, **kwargs)


def plain_log(module: LightningModule) -> Callable[..., None]:
    """``self.log`` for values that have already passed the user's override."""
    return partial(LightningModule.log, module) if overrides_log(module) else module.log
