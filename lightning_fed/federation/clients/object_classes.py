"""Names the class of a plain object in a checkpoint, and finds it again without importing or calling anything."""

from __future__ import annotations

from typing import Any

from lightning_fed.snapshot import is_plain_class


def is_restorable(kind: type) -> bool:
    """Whether an instance is fully described by its ``__dict__``, and making or dropping one runs no code."""
    if not is_plain_class(kind) or str(kind.__module__).startswith("lightning_fed."):
        return False
    return not any(vars(base).get(name) for base in kind.__mro__[:-1] for name in ("__new__", "__del__", "__slots__"))


def name_of(kind: type) -> str:
    """The same in a spawned rank, where the script's module has another name."""
    return f"{str(kind.__module__).replace('__mp_main__', '__main__')}.{kind.__qualname__}"


def with_attributes(kind: type, attributes: dict[str, Any]) -> Any:
    """An instance whose constructor has not run."""
    instance: Any = object.__new__(kind)
    vars(instance).update(attributes)
    return instance


def class_named(name: str) -> type:
    """The latest definition of a restorable class, which may be local to a function.

    Raises:
        ValueError: if the program has not defined it.
    """
    kinds: list[type] = [object]
    for kind in kinds:
        children: list[type] = type.__subclasses__(kind)
        kinds += [child for child in children if child.__base__ is kind]
    for kind in reversed(kinds):
        if name.endswith(kind.__qualname__) and name_of(kind) == name and is_restorable(kind):
            return kind
    raise ValueError(f"A client's saved state has an object of the class {name}. Import that class before resuming.")
