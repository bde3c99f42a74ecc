"""Adds suggestions to the parser's errors about unknown options."""

from __future__ import annotations

import pkgutil
import re

from jsonargparse import ArgumentParser

from lightning_fed._lightning import PACKAGE
from lightning_fed.checks import suggestion

IN_CLASS = re.compile(r"class_path '([\w.]+)':\s+(?:Option|Key) '(\w+)' is not (?:accepted|expected)")
IN_TRAINER = re.compile(r"(?:unrecognized arguments: --|(?:[Oo]ption|Key) '(?:\w+\.)?)trainer\.(\w+)(?![\w.])")


def with_suggestion(message: str) -> str:
    """Shorten an error about an unknown option to one line with a suggestion; return other errors unchanged."""
    if match := IN_CLASS.search(message):
        class_path, name = match.groups()
    elif match := IN_TRAINER.search(message):
        class_path, name = f"{PACKAGE}.Trainer", match[1]
    else:
        return message
    parser = ArgumentParser()
    try:
        options = parser.add_class_arguments(pkgutil.resolve_name(class_path), fail_untyped=False)
    except (ImportError, AttributeError, ValueError):  # a short name, or a function
        return message
    if name in options:
        return message
    fix = suggestion(name, options) or f"the options are {', '.join(sorted(options))}."
    return f"{class_path.rpartition('.')[2]} has no option {name!r}: {fix}"
