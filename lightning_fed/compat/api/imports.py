"""Makes the old paths in ``moved.py`` importable, and hides that modules are imported on first use."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from functools import partial
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from importlib.util import find_spec, spec_from_file_location
from types import ModuleType
from typing import Any

from lightning_fed._lazy import after_import, has_submodule, import_all
from lightning_fed.compat.api.deprecation import warn
from lightning_fed.compat.api.moved import MOVED

PREFIX = "lightning_fed."


def new_paths(path: str) -> list[str]:
    """Where the contents of a module are now; empty if it has not moved."""
    if not path.startswith(PREFIX):
        return []
    if targets := MOVED.get(path.removeprefix(PREFIX)):
        return [PREFIX + target for target in targets.split()]
    parent, _, name = path.rpartition(".")
    packages = [package for package in new_paths(parent) if hasattr(import_module(package), "__path__")]
    return [f"{package}.{name}" for package in packages if find_spec(f"{package}.{name}")]


def new_modules(path: str) -> Iterator[ModuleType]:
    """The modules that replace one, following later moves too."""
    for target in new_paths(path):
        yield import_module(target)
        if target.removeprefix(PREFIX) in MOVED:
            yield from new_modules(target)


def is_external(value: Any) -> bool:
    """Whether a value comes from another package."""
    origin = value.__name__ if isinstance(value, ModuleType) else getattr(value, "__module__", PREFIX)
    return not str(origin).startswith(PREFIX)


def moved_attribute(path: str, name: str) -> Any:
    """The ``__getattr__`` of a module whose names or submodules have moved."""
    if f"{path}.{name}".removeprefix(PREFIX) in MOVED:
        return import_module(f"{path}.{name}")
    for module in () if name.startswith("__") else new_modules(path):
        if name in dir(module):
            value = vars(module)[name]
            if not is_external(value):  # a star import also asks for what the module itself imports
                warn(f"`{path}.{name}`", f"`{getattr(value, 'replaced_by', f'{module.__name__}.{name}')}`")
            return value
    raise AttributeError(f"module {path!r} has no attribute {name!r}")


class MovedModules(MetaPathFinder, Loader):
    """Imports an old path as an empty module that forwards attribute access."""

    def find_spec(self, fullname: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        parent, _, name = fullname.rpartition(".")
        if name == "__main__" and new_paths(parent):  # `python -m` with the old path runs the new file
            return spec_from_file_location(fullname, next(new_modules(parent)).__file__)
        return ModuleSpec(fullname, self, is_package=True) if new_paths(fullname) else None

    def exec_module(self, module: ModuleType) -> None:
        names = {name for new in new_modules(module.__name__) for name in dir(new) if not name.startswith("_")}
        vars(module).update(__getattr__=partial(moved_attribute, module.__name__), __all__=sorted(names))


def forward_attributes(module: ModuleType) -> None:
    """Let a module's attributes include the submodules that are not imported yet, and the names that have moved."""
    namespace, path = vars(module), module.__name__
    if "__path__" not in namespace and path.removeprefix(PREFIX) not in MOVED:
        return
    exported = namespace.get("__getattr__")

    def __getattr__(name: str) -> Any:
        if exported and name in namespace.get("__all__", ()):
            return exported(name)
        return import_module(f"{path}.{name}") if has_submodule(module, name) else moved_attribute(path, name)

    namespace["__getattr__"] = __getattr__


def find_lazy_subclasses(typehints: Any) -> None:
    """Let jsonargparse resolve short names, such as ``class_path: Ring``, of classes that are not imported yet."""
    find = getattr(typehints, "get_all_subclass_paths", None)
    if find is None:  # the function is private
        import_all()
        return

    def get_all_subclass_paths(*args: Any, **kwargs: Any) -> Any:
        import_all()
        return find(*args, **kwargs)

    typehints.get_all_subclass_paths = get_all_subclass_paths


def install() -> None:
    """Register the finder of old paths, and adapt modules as they are imported."""
    if any(isinstance(finder, MovedModules) for finder in sys.meta_path):
        return
    sys.meta_path.append(MovedModules())
    after_import("lightning_fed", forward_attributes)
    after_import("jsonargparse._typehints", find_lazy_subclasses)
