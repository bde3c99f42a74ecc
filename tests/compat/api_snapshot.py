"""Snapshots of the public API. At a release, run ``python tests/compat/api_snapshot.py VERSION``.

The API is inspected at run time, because deprecated paths and keywords do not appear in the source where a static
tool would look for them. A snapshot maps ``module:Name`` or ``module:Class.member`` to a signature, or to None.
"""

import inspect
import json
import pkgutil
import re
import sys
from abc import ABC
from importlib import import_module
from pathlib import Path

from lightning.pytorch.strategies import StrategyRegistry

import lightning_fed

SNAPSHOTS = Path(__file__).with_name("public_api")
ROOT = Path(lightning_fed.__file__).parents[1]
REQUIRED = "required"
NOT_PUBLIC = ("upgrading.md", "architecture.md")  # pages that name deprecated and internal classes


def is_ours(value):
    return callable(value) and str(getattr(value, "__module__", "")).startswith("lightning_fed")


def resolve(path):
    module, _, name = path.partition(":")
    if module == "strategy":
        return StrategyRegistry[name]
    try:
        return pkgutil.resolve_name(path)
    except AttributeError:
        owner, _, member = name.partition(".")
        if member and re.search(rf"self\.{member}(: .*)? = ", inspect.getsource(resolve(f"{module}:{owner}"))):
            return None  # a property has become an instance attribute
        raise


def describe(value):
    """The positional arguments and all defaults, including those that a constructor passes on to its bases."""
    if not is_ours(value):
        return None
    bases = filter(is_ours, getattr(value, "__mro__", ()))
    functions = [base.__init__ for base in bases if "__init__" in vars(base)] if inspect.isclass(value) else [value]
    return describe_functions(functions)


def describe_functions(functions):
    if not functions:
        return {"positional": [], "defaults": {}}
    positional, defaults = [], {}
    for name, parameter in inspect.signature(functions[0]).parameters.items():
        if parameter.kind is parameter.VAR_KEYWORD:
            inherited = describe_functions(functions[1:])["defaults"]
            defaults = {key: value for key, value in inherited.items() if value != REQUIRED} | defaults
        elif name != "self" and parameter.kind is not parameter.VAR_POSITIONAL:
            defaults[name] = default_of(parameter)
            if parameter.kind is not parameter.KEYWORD_ONLY:
                positional.append(name)
    return {"positional": positional, "defaults": defaults}


def default_of(parameter):
    if parameter.default is parameter.empty:
        return REQUIRED
    return getattr(parameter.default, "__name__", None) or repr(parameter.default).split(" at 0x")[0]


def breaks(old, new):
    """The changes that can break a caller. A default may become None, which defers the choice to the function."""
    if old is None or new is None:
        return [] if old == new else ["kind"]
    before, after = old["defaults"], new["defaults"]
    found = [f"removed {name}" for name in before if name not in after]
    if new["positional"][: len(old["positional"])] != old["positional"]:
        found.append("positions")
    for name, default in after.items():
        if default == REQUIRED != before.get(name):
            found.append(f"required {name}")
        elif before.get(name, REQUIRED) != REQUIRED and default not in (before[name], "None"):
            found.append(f"default {name}")
    return found


def public_paths():
    """Exported and documented names, their documented members, and the strategies' short names."""
    pages = [page for page in ROOT.glob("docs/**/*.md") if page.name not in NOT_PUBLIC]
    text = "\n".join(file.read_text() for file in [ROOT / "README.md", *pages, *ROOT.glob("configs/**/*.yaml")])
    code = " ".join(re.findall(r"```.*?```|`[^`]+`|class_path: \S+", text, re.DOTALL))
    words = set(re.findall(r"\w+", code))
    modules = [each.name for each in pkgutil.walk_packages(lightning_fed.__path__, "lightning_fed.")]
    seen = set()
    for path in sorted(["lightning_fed", *modules], key=lambda path: path.count(".")):
        if path.endswith("__main__") or ".compat" in path:
            continue
        module = import_module(path)
        imported = re.findall(r"\w+", " ".join(re.findall(rf"from {path} import (\([^)]*\)|.*)", text)))
        named = {*getattr(module, "__all__", ()), *imported, *re.findall(rf"{path}\.(\w+)", text)}
        for name in sorted({*dir(module), *getattr(module, "__all__", ())}):
            value = getattr(module, name)
            is_class = inspect.isclass(value) and is_ours(value) and value not in seen
            mentioned = is_class and value.__module__ == path and name in words
            if inspect.ismodule(value) or not (name in named or mentioned):
                continue
            yield f"{path}:{name}"
            if is_class and (name in named or ABC in value.__bases__):
                foreign = {member for base in value.__mro__ if not is_ours(base) for member in dir(base)}
                members = (vars(value).keys() & words) - (foreign - {"forward", "update"})
                yield from (f"{path}:{name}.{member}" for member in members if not member.startswith("_"))
            if is_class:
                seen.add(value)
    yield from (f"strategy:{name}" for name, entry in StrategyRegistry.items() if is_ours(entry["strategy"]))


def record(version):
    lines = [f"{json.dumps(path)}: {json.dumps(describe(resolve(path)))}" for path in sorted(public_paths())]
    (SNAPSHOTS / f"{version}.json").write_text("{\n" + ",\n".join(lines) + "\n}\n")


if __name__ == "__main__":
    record(sys.argv[1])
