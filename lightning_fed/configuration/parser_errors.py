"""Shortens jsonargparse's errors, which list every type that it has tried, to one line."""

from __future__ import annotations

import pkgutil
import re
from collections.abc import Iterator
from contextlib import suppress
from difflib import get_close_matches
from types import TracebackType

from lightning_fed._lazy import import_all

KEY = re.compile(r'Parser key "([^"]+)":')
TYPE_NAMES = {
    "int": "an integer",
    "float": "a number",
    "bool": "true or false",
    "str": "text",
    "list": "a list",
    "tuple": "a list",
    "Iterable": "a list",
    "Sequence": "a list",
    "dict": "a mapping",
    "Mapping": "a mapping",
    "NoneType": "null",
}


def in_one_line(message: str) -> str:
    """The option that an error names, and what is wrong with its value.

    Each class has its own parser, so the error about a nested option contains one that is already shortened.
    """
    if key := KEY.search(message):
        inner = re.search(r"class_path '.+':\s+--(.+)", message)
        message = f"--{key[1]}.{inner[1]}" if inner else f"--{key[1]}: {_problem(message[key.end() :])}"
    return " ".join(message.replace('in "<unicode string>",', "at").split())


def original(error: BaseException) -> BaseException:
    """The constructor's exception that jsonargparse has wrapped, or else the error itself."""
    origin = origin_of(error)
    if origin is None or package_of(error) != "jsonargparse":
        return error
    # For a union it tries every type and chains only the first failure; the others remain in its frame.
    attempts = [*origin.tb_frame.f_locals.get("exceptions", ()), error.__cause__]
    causes = (original(attempt) for attempt in attempts if isinstance(attempt, Exception))
    return next((cause for cause in causes if package_of(cause) not in ("jsonargparse", "")), error)


def origin_of(error: BaseException) -> TracebackType | None:
    entry = error.__traceback__
    while entry is not None and entry.tb_next is not None:
        entry = entry.tb_next
    return entry


def package_of(error: BaseException) -> str:
    origin = origin_of(error)
    return origin.tb_frame.f_globals.get("__name__", "").partition(".")[0] if origin else ""


def subclasses(base: type[object]) -> Iterator[type]:
    """The built-in and the imported subclasses of a class, at any depth."""
    import_all()
    for child in base.__subclasses__():
        yield child
        yield from subclasses(child)


def _problem(block: str) -> str:
    if match := re.search(r"Problem with given class_path '(.+)':\s+(.+)", block):
        return f"{match[1]}: {match[2]}"
    expected = [TYPE_NAMES.get(name, name) for name in re.findall(r"Expected a <class '(?:[\w.]+\.)?(\w+)'>", block)]
    literals = ", ".join(re.findall(r"Expected a typing\.Literal\[(.+?)\]", block))
    choices = [f"one of {literals}" if "," in literals else literals] if literals else []
    if match := re.search(r"Expected a dot import path string: (.+)", block):
        return _unknown_class(match[1].partition(". Got value")[0], block, choices)
    classes = [f"a {name} with a class_path" for name in re.findall(r"Not a valid subclass of (\w+)", block)]
    others = re.findall(
        r"^ *- (?!Expected a (?:<|typing\.L|path but)|Does not val|Not a valid sub|a )(.+)", block, re.M
    )
    if others or not (allowed := dict.fromkeys([*choices, *classes, *expected])):
        return others[0] if others else block
    value = re.search(r"(?:Got|Given) value: (.+)", block)
    return f"expected {' or '.join(allowed)}{f', but got {value[1]!r}' if value else ''}."


def _unknown_class(name: str, block: str, choices: list[str]) -> str:
    known = re.findall(r"'(.+?)'", " ".join(choices))
    for path in re.findall(r"\w+(?:\.\w+)+", "".join(re.findall(r"Subtypes: .+", block))):
        if not path.startswith(("typing.", "collections.")):
            with suppress(ImportError, AttributeError, TypeError, ValueError):
                known += [each.__name__ for each in subclasses(pkgutil.resolve_name(path))]
    if nearest := get_close_matches(name, known, n=1):
        return f"{name} is unknown: did you mean {nearest[0]}?"
    return f"{name} is unknown: use {' or '.join([*choices, 'the import path of a class, such as my_file.MyClass'])}."
