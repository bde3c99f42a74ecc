"""Explains the fix when a Trainer of the other Lightning package receives our objects.

Lightning would reject them before any of our code runs, as an "invalid strategy name" or with "Expected a parent".
"""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from types import ModuleType
from typing import Any

from lightning_fed._lazy import after_import
from lightning_fed._lightning import PACKAGE, Callback, LightningDataModule, LightningModule, Strategy, StrategyRegistry
from lightning_fed._lightning.choice import STANDALONE, UNIFIED, VARIABLE

OTHER = STANDALONE if PACKAGE == UNIFIED else UNIFIED
TRAINER_MODULE = f"{OTHER}.trainer.trainer"
FIX = (
    f"Set the environment variable {VARIABLE}={OTHER}, or put os.environ[{VARIABLE!r}] = {OTHER!r} before the first "
    "import of lightning_fed."
)


def install() -> None:
    """Check the arguments of the other package's Trainer, from now on or from when the program imports it."""
    after_import(TRAINER_MODULE, _guard)


def _guard(module: ModuleType) -> None:
    for name in ("__init__", "fit", "validate", "test", "predict"):
        setattr(module.Trainer, name, _checked(getattr(module.Trainer, name)))


def _checked(method: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(method)
    def checked(*args: Any, **kwargs: Any) -> Any:
        callbacks, strategy = kwargs.get("callbacks"), kwargs.get("strategy")
        classes = [type(each) for each in (*args, *kwargs.values(), *(callbacks if type(callbacks) is list else ()))]
        if isinstance(strategy, str) and strategy in StrategyRegistry:
            classes.append(StrategyRegistry[strategy]["strategy"])
        for cls in filter(_is_ours, classes):
            raise ValueError(f"{cls.__name__} was loaded for {PACKAGE}, but this Trainer is from {OTHER}. {FIX}")
        return method(*args, **kwargs)

    return checked


def _is_ours(cls: Any) -> bool:
    bases = (Callback, LightningDataModule, LightningModule, Strategy)
    ours = [each for each in getattr(cls, "__mro__", ()) if each.__module__.startswith("lightning_fed.")]
    return any(issubclass(each, bases) for each in ours)
