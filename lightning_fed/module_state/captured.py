"""The objects that a callable has captured, and the same callable with other objects."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from types import CellType, FunctionType, MethodType
from typing import Any

Slot = tuple[str, Any]  # a kind of capture, and a position or keyword


def captured_by(function: Any) -> dict[Slot, Any]:
    """Its object, arguments, free variables and defaults; a callable object counts as captured itself."""
    if isinstance(function, MethodType):
        return {("self", 0): function.__self__}
    if isinstance(function, partial):
        found = {("argument", key): value for key, value in (*enumerate(function.args), *function.keywords.items())}
        return found | {("inner", slot): value for slot, value in captured_by(function.func).items()}
    if not isinstance(function, FunctionType):
        return {("object", 0): function}
    found = {("default", index): value for index, value in enumerate(function.__defaults__ or ())}
    for index, cell in enumerate(function.__closure__ or ()):
        with suppress(ValueError):  # not assigned yet
            found["cell", index] = cell.cell_contents
    return found


def capturing(function: Any, slot: Slot, value: Any) -> Any:
    """A copy of a callable with another object in one slot of :func:`captured_by`."""
    kind, key = slot

    def replaced(items: Any, new: Any, applies: bool = True) -> tuple[Any, ...]:
        return tuple(new if applies and index == key else item for index, item in enumerate(items or ()))

    if kind == "object":
        return value
    if kind == "self":
        return MethodType(function.__func__, value)
    if isinstance(function, partial):
        inner = capturing(function.func, key, value) if kind == "inner" else function.func
        keywords = {name: value if name == key else old for name, old in function.keywords.items()}
        return partial(inner, *replaced(function.args, value), **keywords)
    defaults = replaced(function.__defaults__, value, kind == "default")
    cells = replaced(function.__closure__, CellType(value), kind == "cell")
    copy = FunctionType(function.__code__, function.__globals__, function.__name__, defaults, cells)
    copy.__kwdefaults__, copy.__dict__ = function.__kwdefaults__, function.__dict__
    return copy
