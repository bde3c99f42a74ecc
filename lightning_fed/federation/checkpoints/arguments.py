"""Records what the constructors of a strategy are given, from that of its class down to that of the base."""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from contextlib import suppress
from functools import wraps
from typing import Any

from lightning_fed.federation.checkpoints.settings import plain

RUNNING = "_running_constructors"  # an attribute during construction: each constructor's arguments, by depth
VARIADIC = inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD


def record_arguments(kind: Any) -> None:
    """Let the constructor of a class note its arguments and defaults. The outermost one's stay in ``_arguments``."""
    constructor = kind.__init__
    if getattr(constructor, "records_arguments", False) and "__init__" not in vars(kind):
        return

    @wraps(constructor)
    def __init__(self: Any, /, *args: Any, **kwargs: Any) -> None:
        levels = vars(self).setdefault(RUNNING, {})  # a list would appear in descriptions of the object
        levels[len(levels)] = by_name(inspect.signature(constructor), args, kwargs)
        self._arguments = levels[0] if len(levels) == 1 else self._arguments
        try:
            constructor(self, *args, **kwargs)
        finally:
            levels.popitem()
            if not levels:
                vars(self).pop(RUNNING, None)

    vars(__init__)["records_arguments"] = True
    kind.__init__ = __init__


def by_name(signature: inspect.Signature, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> dict[str, Any]:
    """The arguments of a method other than ``self`` and ``*args``."""
    named = {}
    with suppress(TypeError):  # the call itself raises it with the method's name
        bound = signature.bind(None, *args, **kwargs)
        bound.apply_defaults()
        variadic = {name for name, each in signature.parameters.items() if each.kind in VARIADIC}
        named = {name: value for name, value in [*bound.arguments.items()][1:] if name not in variadic}
    return {**named, **kwargs}


def record_resolved(instance: object, **values: Any) -> None:
    """Compare what the calling constructor has made of these arguments, so that equivalent ones can resume a run."""
    levels = vars(instance)[RUNNING]
    levels[len(levels) - 1] = levels[len(levels) - 1] | values


def constructor_settings(instance: object) -> dict[str, Any]:
    """The arguments of all running constructors. What a class passes on under the same name counts as it was given."""
    settings: dict[str, Any] = {}
    for level in vars(instance)[RUNNING].values():
        settings |= {name: plain(value) for name, value in level.items() if name not in settings}
    return settings


def replaced_settings(instance: object) -> dict[str, Any]:
    """The settings that a constructor has passed on with another value, and the first such value."""
    given: dict[str, Any] = {}
    replaced: dict[str, Any] = {}
    for level in vars(instance)[RUNNING].values():
        replaced = {
            name: plain(new) for name, new in level.items() if given.setdefault(name, new) is not new
        } | replaced
    return replaced


def overridden_defaults(instance: object, settings: Mapping[str, Any]) -> dict[str, Any]:
    """The defaults of the settings that the user changed, as opposed to those that a class passes to its base."""
    constructors = [vars(kind)["__init__"] for kind in type(instance).__mro__ if "__init__" in vars(kind)]
    # Unwrapping leaves out deprecated keywords, which are compared under their current names.
    signatures = [inspect.signature(inspect.unwrap(each)).parameters for each in constructors]
    chosen = {*signatures[0], *vars(instance)["_arguments"]} & settings.keys()
    defaults = {
        name: plain(parameter.default)
        for parameters in reversed(signatures)
        for name, parameter in parameters.items()
        if name in chosen and parameter.default is not parameter.empty
    }
    return {name: default for name, default in defaults.items() if settings.get(name, default) != default}
