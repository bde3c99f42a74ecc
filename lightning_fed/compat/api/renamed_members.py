"""Keeps the earlier names of a strategy's members, for code that reads, sets or overrides them.

A class that defines a member under one name gets it under both, so ``super()`` finds it by either.
"""

from __future__ import annotations

from inspect import getattr_static
from typing import Any

from lightning_fed import constraints
from lightning_fed._lightning import patches
from lightning_fed.compat.api.deprecation import on_subclass, warn
from lightning_fed.federation.algorithm import Algorithm
from lightning_fed.federation.clients import state

RENAMED = {"company": "option_constraints", "bears_lost_peers": "supports_fault_tolerance"}
ADDED = {"client_means", "client_metrics"}  # members that earlier subclasses may declare as their own state


class Flag:
    """A class attribute that follows later assignments to its old name, on a class or an instance."""

    def __init__(self, old: str, value: bool) -> None:
        self.old, self.value = old, value

    def __get__(self, instance: Any, owner: type | None = None) -> Any:
        value = getattr_static(owner if instance is None else instance, self.old)
        return self.value if hasattr(value, "__get__") else value  # a subclass's property is asking `super()`


def add_aliases(cls: type) -> None:
    """Give a class and its mixins both names of the members that they define."""
    for base in cls.__mro__:
        for old, new in RENAMED.items():
            if (old in vars(base)) == (new in vars(base)):
                continue
            if old in vars(base):
                warn(f"`{base.__name__}.{old}`", f"`{new}`")
            member = vars(base)[old if old in vars(base) else new]
            setattr(base, old, member)
            setattr(base, new, Flag(old, member) if isinstance(member, bool) else member)


def install() -> None:
    """Add the old names to modules, and to present and future strategies."""
    vars(constraints).update(Member=constraints.OptionConstraints, check_company=constraints.check_constraints)
    vars(patches).update(patched=patches.Patch)
    check_names = state.check_names
    vars(state)["check_names"] = lambda kind, names: check_names(kind, [name for name in names if name not in ADDED])
    classes: list[type] = [Algorithm]
    for cls in classes:
        add_aliases(cls)
        classes += cls.__subclasses__()
    on_subclass(Algorithm, add_aliases)
