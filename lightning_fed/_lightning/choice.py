"""Finds out whether the running program uses ``lightning.pytorch`` or ``pytorch_lightning``.

Our classes need their bases at import time. ``sys.modules`` does not tell then: import sorters put ``lightning_fed``
before ``pytorch_lightning``, and libraries load either package. So the program's source is read, without running it.
"""

from __future__ import annotations

import ast
import linecache
import os
import re
import sys
import traceback
import warnings
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from importlib import metadata
from importlib.util import find_spec, resolve_name
from itertools import islice
from pathlib import Path

VARIABLE = "LIGHTNING_FED_PACKAGE"
UNIFIED, STANDALONE = "lightning.pytorch", "pytorch_lightning"
PACKAGES = {"lightning": UNIFIED, "pytorch_lightning": STANDALONE}
TRAINERS, MODULE = ("Trainer", "LightningCLI"), "LightningModule"
MAX_FILES = 300


def choose_package() -> str:
    """The package that the environment variable names, or else the one that the program uses."""
    if explicit := os.environ.get(VARIABLE):
        if explicit not in (*PACKAGES, UNIFIED):
            raise ValueError(f"{VARIABLE}={explicit!r} must be {UNIFIED!r} or {STANDALONE!r}.")
        return PACKAGES[_top(explicit)]
    found = packages_of([*_running_sources(), _command_line(sys.argv[1:])]) or _packages(list(sys.modules))
    return STANDALONE if found == {STANDALONE} else UNIFIED


@dataclass
class Source:
    """The dotted names that a file imports, and those that it uses."""

    imports: set[str] = field(default_factory=set)
    uses: set[str] = field(default_factory=set)


def packages_of(sources: list[Source]) -> set[str]:
    """The packages whose Trainer the nearest files use, else whose LightningModule, else all that are imported."""
    imports: set[str] = set()
    seen: set[Path] = set()
    uses: list[set[str]] = []
    while sources:
        uses.append({name for source in sources for name in source.uses})
        if found := _packages(name for name in uses[-1] if name.endswith(TRAINERS)):
            return found
        new = {name for source in sources for name in source.imports} - imports
        imports |= new
        files = {path: package for name in sorted(new) for path, package in _own_files(name) if path not in seen}
        files = dict(islice(files.items(), MAX_FILES - len(seen)))
        seen.update(files)
        sources = [parse("".join(linecache.getlines(str(path))), package) for path, package in files.items()]
    modules = (_packages(name for name in level if name.endswith(MODULE)) for level in uses)
    return next(filter(None, modules), None) or _packages([*imports, *_requirements(imports)])


def parse(text: str, package: str | None = None, current_line: int = 0) -> Source:
    """Read a file of ``package`` that has run up to ``current_line``."""
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            tree = ast.parse(text)
        imports = list(_imports(tree, package, current_line))
    except (SyntaxError, ValueError, ImportError, RecursionError):  # Python reports it if the file is imported
        return Source()
    source = Source({name for name, _, _ in imports})
    for node in ast.walk(tree):
        if isinstance(node, ast.Name) or (isinstance(node, ast.Attribute) and node.attr in (*TRAINERS, MODULE)):
            first, dot, rest = (node.id if isinstance(node, ast.Name) else ast.unparse(node)).partition(".")
            source.uses.update(value + dot + rest for _, variable, value in imports if variable == first)
    return source


def _imports(node: ast.AST, package: str | None, current_line: int) -> Iterator[tuple[str, str, str]]:
    """Each imported name, the variable that it binds, and the dotted name of that variable's value."""
    if isinstance(node, (ast.Import, ast.ImportFrom)):
        for alias in node.names:
            if isinstance(node, ast.Import):
                name, value = alias.name, alias.name if alias.asname else _top(alias.name)
            else:
                name = value = f"{resolve_name('.' * node.level + (node.module or ''), package)}.{alias.name}"
            if node.lineno >= current_line or _top(name) in sys.modules:  # else its branch was not taken
                yield name, alias.asname or _top(alias.name), value
    elif not isinstance(node, (ast.expr, ast.ExceptHandler)):  # both packages are installed, so no fallback runs
        for child in ast.iter_child_nodes(node):
            yield from _imports(child, package, 0 if isinstance(node, ast.FunctionDef) else current_line)


def _running_sources() -> Iterator[Source]:
    """The main script, and the files or notebook cells that are importing this package."""
    main = vars(sys.modules["__main__"])
    files = {main.get("__file__") or "": (main, 0)}  # in a spawned process it is not on the stack
    for frame, line in traceback.walk_stack(sys._getframe()):
        files[frame.f_code.co_filename] = (frame.f_globals, line if frame.f_code.co_name == "<module>" else 0)
    for file, (namespace, line) in files.items():
        package = namespace.get("__package__") or ""
        if _top(package or namespace.get("__name__", "")) in ("lightning_fed", *sys.stdlib_module_names):
            continue
        is_command = file == "<string>" and sys.argv[:1] == ["-c"] and len(sys.orig_argv) > len(sys.argv)
        text = sys.orig_argv[-len(sys.argv)] if is_command else "".join(linecache.getlines(file))
        if "lightning" in text or not _is_installed(Path(file)):
            yield parse(text, package, line)


def _command_line(arguments: list[str]) -> Source:
    """The class paths in the arguments and in the YAML files that they name, directly or through other files."""
    source, seen = Source(), set()
    pending = [(argument, Path()) for argument in arguments]
    while pending:
        text, folder = pending.pop()
        source.imports.update(re.findall(r"\b(?:[A-Za-z_]\w*\.)+[A-Z]\w*", text))
        names = {text.rpartition("=")[2], *re.findall(r"[\w./-]+", text)}
        for path in {base / name for name in names if name.endswith((".yaml", ".yml")) for base in (folder, Path())}:
            with suppress(OSError, ValueError):
                if path.is_file() and path.resolve() not in seen:
                    seen.add(path.resolve())
                    pending.append((path.read_text(errors="replace"), path.parent))
    return source


def _own_files(name: str) -> Iterator[tuple[Path, str]]:
    """The files that importing a name would run, each with its package; none for an installed library."""
    top, *parts = name.split(".")
    if top in ("lightning_fed", *PACKAGES, *sys.stdlib_module_names):
        return
    with suppress(ImportError, ValueError, OSError):
        spec = find_spec(top)
        for root in map(Path, (spec.submodule_search_locations or filter(None, [spec.origin])) if spec else ()):
            for depth in range(0 if _is_installed(root) else len(parts) + 1):
                path, names = root.joinpath(*parts[:depth]), [top, *parts[:depth]]
                if (path / "__init__.py").is_file():
                    yield path / "__init__.py", ".".join(names)
                elif path.with_suffix(".py").is_file():
                    yield path.with_suffix(".py"), ".".join(names[:-1])


def _requirements(imports: set[str]) -> Iterator[str]:
    """What the imported libraries require, without their extras."""
    libraries = [name for name in imports if _top(name) not in ("lightning_fed", *PACKAGES, *sys.stdlib_module_names)]
    for distribution in {"-".join(name.split(".")[:depth]) for name in libraries for depth in (1, 2)}:
        with suppress(metadata.PackageNotFoundError):
            for requirement in metadata.requires(distribution) or ():
                if "extra" not in requirement.partition(";")[2]:
                    yield re.split(r"[^\w-]", requirement)[0].lower().replace("-", "_")


def _is_installed(path: Path) -> bool:
    return not {"site-packages", "dist-packages"}.isdisjoint(path.parts)


def _packages(names: Iterable[str]) -> set[str]:
    return {PACKAGES[_top(name)] for name in names if _top(name) in PACKAGES}


def _top(name: str) -> str:
    return name.partition(".")[0]
