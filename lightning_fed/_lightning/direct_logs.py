"""Overrides of ``self.log``, and calls that do not look it up on the module, such as ``super().log``."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial, partialmethod
from typing import Any

from torchmetrics import Metric

from lightning_fed._lightning import LightningModule
from lightning_fed._lightning.patches import Patch, without_patches


class LoggingBy:
    """A reusable context in which a module's logs go to ``log``, which has the signature of ``self.log``.

    Args:
        module: the user's.
        log: replaces ``self.log``.
        runs_override: the module's own ``log`` runs first, as in Lightning.
        direct: gets Lightning's own method and the arguments of each call that bypasses ``self.log``.
    """

    def __init__(self, module: Any, log: Any, *, runs_override: bool = False, direct: Any = None) -> None:
        self._module, self._log, self._runs_override = module, log, runs_override
        self._direct = direct or partial(pass_on, module, log)

    def __enter__(self) -> None:
        module, log = self._module, self._log
        self._patches = [Patch(module, "log", log)]
        if self._runs_override and overrides_log(module):
            self._patches = [Patch(LightningModule, "log", partialmethod(log_of, module, log, LightningModule.log))]
        if (results := getattr(getattr(module, "_trainer", None), "_results", None)) is not None:
            self._patches.append(Patch(results, "log", partial(self._direct, results.log)))
        for patch in self._patches:
            patch.__enter__()

    def __exit__(self, *error: object) -> None:
        for patch in self._patches:
            patch.__exit__()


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
