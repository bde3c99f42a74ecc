"""Format 3 to 4: only the number changes, so that releases which do not know the newer entries refuse the files."""

from __future__ import annotations

import inspect
import warnings
from collections.abc import Callable, Mapping
from typing import Any

from lightning_fed.compat.storage.migration import Migration


class FromFormat3(Migration):
    """Format 3 has two layouts: 0.3.0 added optional entries to that of 0.2.0. Both are valid in format 4."""

    changes_content = False


def arguments_of_user(strategy: object) -> set[str]:
    """The named arguments of the constructors of a strategy's classes outside this package."""
    kinds = [kind for kind in type(strategy).__mro__ if not kind.__module__.startswith("lightning_fed.")]
    constructors = [vars(kind)["__init__"] for kind in kinds if "__init__" in vars(kind)]
    return {name for each in constructors for name in inspect.signature(each).parameters}


def settings_as_saved(
    saved: Mapping[str, Any], settings: Mapping[str, Any], strategy: Any, plain: Callable[[Any], Any]
) -> dict[str, Any]:
    """A run's settings, for comparison with formats up to 3, which hold an argument as its constructor had changed it.

    Such a value is looked for in what the constructor has passed on, and in the attribute with the argument's name.
    """
    own, result = arguments_of_user(strategy), dict(settings)
    for name in (name for name, value in settings.items() if saved.get(name, ...) != value):
        kept = plain(getattr(strategy, name, ...)) if name in own else ...
        if saved.get(name, ...) == strategy._replaced_settings.get(name, settings[name]):
            del result[name]
        elif name in own and kept != settings[name]:
            if name in saved and kept != saved[name]:
                warnings.warn(
                    f"The checkpoint has {name}={saved[name]!r}, but this run was given {settings[name]!r}. The "
                    f"setting changes here, unless {type(strategy).__name__}'s constructor converts this argument.",
                    stacklevel=1,
                )
            del result[name]
    return result
