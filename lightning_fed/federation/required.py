"""Attributes that exist only from some point of a run on."""

from __future__ import annotations

from typing import Any


class Required[Value]:
    """Declares an instance attribute. Reading it before it is assigned fails with the given message."""

    def __init__(self, message: str) -> None:
        self.message = message

    def __get__(self, instance: object, owner: Any = None) -> Value:
        if instance is None:
            return self  # type: ignore[return-value]
        raise AssertionError(self.message)
