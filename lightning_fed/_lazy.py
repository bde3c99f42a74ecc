"""Imports the public names of a package on first use, and runs code when a module is imported."""

from __future__ import annotations

import dis
import sys
from collections.abc import Callable
from functools import cache
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from itertools import pairwise
from pkgutil import iter_modules
from types import ModuleType
from typing import Any

LAZY_PACKAGES = ("", ".strategies", ".data", ".topology", ".compression")


def export_lazily(package: str, star: ModuleType | None = None) -> None:
    """Export what a package imports under ``if TYPE_CHECKING``, and the names of ``star``. Sets ``__all__``."""
    namespace = vars(sys.modules[package])
    for name in namespace.get("__all__", ()):  # the package is being reloaded
        namespace.pop(name, None)
    origins = dict.fromkeys(star.__all__, star.__name__) if star else {}
    code = namespace["__loader__"].get_code(package)  # an installation may lack the source
    steps = [step for step in dis.get_instructions(code) if step.opname != "EXTENDED_ARG"]
    for step, store in pairwise(steps):
        if step.opname == "IMPORT_NAME":
            origin = step.argval
        elif step.opname == "IMPORT_FROM" and store.argval not in namespace:
            origins[step.argval] = origin

    def __getattr__(name: str) -> Any:
        if name not in origins:
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        return namespace.setdefault(name, getattr(import_module(origins[name]), name))

    def __dir__() -> list[str]:
        import_all()
        return list(namespace)

    namespace.update(__all__=sorted(origins), __getattr__=__getattr__, __dir__=__dir__)


def import_all() -> None:
    """Import every lazily exported name, for code that finds classes through ``__subclasses__``."""
    for suffix in LAZY_PACKAGES:
        package = import_module(f"lightning_fed{suffix}")
        for name in package.__all__:
            getattr(package, name)


def has_submodule(module: ModuleType, name: str) -> bool:
    """Whether a package has a public module of this name, imported or not."""
    return not name.startswith("_") and name in modules_in(*vars(module).get("__path__", []))


@cache  # parsing one config asks thousands of times
def modules_in(*folders: str) -> set[str]:
    return {each.name for each in iter_modules(folders)}


def after_import(name: str, callback: Callable[[ModuleType], None]) -> None:
    """Call ``callback`` with a module and each of its submodules: now if it is imported, or else when it is."""
    finder = _Finder(name, callback)
    sys.meta_path.insert(0, finder)
    for imported in filter(finder.watches, list(sys.modules)):
        callback(sys.modules[imported])


class _Finder(MetaPathFinder):
    def __init__(self, name: str, callback: Callable[[ModuleType], None]) -> None:
        self.name, self.callback = name, callback

    def watches(self, name: str) -> bool:
        return f"{name}.".startswith(f"{self.name}.")

    def find_spec(self, fullname: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        if not self.watches(fullname):
            return None
        for finder in sys.meta_path[sys.meta_path.index(self) + 1 :]:
            if hasattr(finder, "find_spec") and (spec := finder.find_spec(fullname, path, target)):
                spec.loader = spec.loader and _Loader(spec, self.callback)
                return spec
        return None


class _Loader(Loader):
    def __init__(self, spec: ModuleSpec, callback: Callable[[ModuleType], None]) -> None:
        self.spec, self.callback = spec, callback
        self.loader: Any = spec.loader

    def __getattr__(self, name: str) -> Any:
        return getattr(self.loader, name)

    def exec_module(self, module: ModuleType) -> None:
        module.__loader__ = self.spec.loader = self.loader
        self.loader.exec_module(module)
        self.callback(module)
