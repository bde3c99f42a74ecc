"""Explains the fix when a Trainer of the other Lightning package receives our objects.

Lightning would reject them before any of our code runs, as an "invalid strategy name" or with "Expected a parent".
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import wraps
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType
from typing import Any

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
    if TRAINER_MODULE in sys.modules:
        _guard(sys.modules[TRAINER_MODULE])
    else:
        sys.meta_path.insert(0, _Finder())


class _Finder(MetaPathFinder):
    def find_spec(self, fullname: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(fullname, path) if fullname == TRAINER_MODULE else None
        if spec is None or not isinstance(spec.loader, SourceFileLoader):
            return None
        spec.loader = _Loader(fullname, spec.loader.path)
        return spec


class _Loader(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        _guard(module)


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
