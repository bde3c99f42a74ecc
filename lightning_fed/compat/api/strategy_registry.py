"""Lets programs register their own strategies under short names that were free in earlier releases."""

from __future__ import annotations

from functools import wraps
from typing import Any

from lightning_fed._lightning import StrategyRegistry
from lightning_fed.strategies import PRESETS, SHORT_NAMES


def install() -> None:
    """The next registration of each preset's name needs no ``override=True``."""
    replaceable, register = PRESETS.keys() & SHORT_NAMES, StrategyRegistry.register

    @wraps(register)
    def register_or_replace(name: str, *args: Any, **kwargs: Any) -> Any:
        if name in replaceable:
            replaceable.remove(name)
            StrategyRegistry.pop(name, None)
        return register(name, *args, **kwargs)

    vars(StrategyRegistry)["register"] = register_or_replace
