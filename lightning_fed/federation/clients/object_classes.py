"""Names the class of a plain object in a checkpoint, and finds it again without importing or calling anything."""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum
from functools import lru_cache
from types import SimpleNamespace
from typing import Any

from lightning_fed.module_state.snapshot import attributes_of, is_ours, is_plain_class


@lru_cache(maxsize=1024)
def is_restorable(kind: Any) -> bool:
    """Whether an instance is fully described by its attributes, and making or dropping one runs no code."""
    if not is_plain_class(kind) or is_ours(kind):
        return False
    bases = [base for base in kind.__mro__[:-1] if base is not SimpleNamespace]
    return not any(vars(base).get(name) for base in bases for name in ("__new__", "__del__"))


def name_of(kind: type) -> str:
    """The same in a spawned rank, where the script's module has another name."""
    return f"{str(kind.__module__).replace('__mp_main__', '__main__')}.{kind.__qualname__}"


def with_attributes(kind: Any, attributes: Mapping[str, Any]) -> Any:
    """An instance whose constructor has not run."""
    instance: Any = kind.__new__(kind)
    attributes_of(instance).update(attributes)
    return instance


def class_named(name: str) -> type:
    """The latest definition of a restorable class or an enumeration, which may be local to a function.

    Raises:
        ValueError: if the program has not defined it.
    """
    kinds: list[type] = [object]
    for kind in kinds:
        children: list[type] = type.__subclasses__(kind)
        kinds += [child for child in children if child.__base__ is kind]
    for kind in reversed(kinds):
        is_named = name.endswith(kind.__qualname__) and name_of(kind) == name
        if is_named and (is_restorable(kind) or issubclass(kind, Enum)):
            return kind
    raise ValueError(f"A client's saved state has an object of the class {name}. Import that class before resuming.")
