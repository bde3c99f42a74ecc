"""Notices when user code reads an attribute of a module."""

from __future__ import annotations

import sys
from collections.abc import Callable
from inspect import getattr_static
from typing import Any

import torch
from torch import nn

from lightning_fed._lightning.patches import MISSING, Patch, Patches, is_patched
from lightning_fed.module_state.shared_values import is_users

Reader = Callable[[nn.Module, str], None]


def watch_attribute(kind: type, name: str, on_read: Reader, patches: Patches) -> None:
    """Report reads in any module of a class, unless the class has a property or another object of that name."""
    default = getattr_static(kind, name, MISSING)
    if default is MISSING or isinstance(default, (int, float, type(None))):
        patches.enter_context(ClassPatch(kind, name, WatchedAttribute(name, default, on_read)))


class ClassPatch(Patch):
    """Keeps what a hook assigns to the class meanwhile."""

    def __exit__(self, *error: object) -> None:
        if self.name in vars(self.owner) and not is_patched(self.owner, self.name):
            self.original = vars(self.owner)[self.name]
        super().__exit__(*error)


class WatchedAttribute:
    """Calls ``on_read`` when user code reads it. TorchScript would try to compile a ``property``."""

    def __init__(self, name: str, default: Any, on_read: Reader) -> None:
        self._name, self._default, self._on_read = name, default, on_read

    def __get__(self, module: nn.Module | None, kind: type | None = None) -> Any:
        if module is None:
            return self if self._default is MISSING else self._default
        if not torch.compiler.is_compiling() and is_users(sys._getframe(1).f_globals.get("__name__")):
            self._on_read(module, self._name)
        value = module.__dict__.get(self._name, self._default)
        return module.__getattr__(self._name) if value is MISSING else value

    def __set__(self, module: nn.Module, value: Any) -> None:
        module.__dict__[self._name] = value

    def __delete__(self, module: nn.Module) -> None:
        del module.__dict__[self._name]
