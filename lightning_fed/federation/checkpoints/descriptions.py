"""Compares descriptions of settings, such as ``"TopK(ratio=0.1)"``, across releases that add arguments."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

CALL = re.compile(r"([\w.]*)[(\[](.*)[)\]]", re.DOTALL)
KEYWORD = re.compile(r"(\w+)=(.*)", re.DOTALL)
TOKENS = re.compile(r"""'[^']*'|"[^"]*"|.""", re.DOTALL)


def matches(saved: Any, current: Any, is_default: Callable[[str, str, str], bool]) -> bool:
    """Whether two plain values are equal, except for default-valued arguments that only ``current`` has.

    Args:
        saved: from a checkpoint.
        current: of this run.
        is_default: is given a class name, an argument name and the description of its value.
    """
    if saved == current:
        return True
    if isinstance(saved, list) and isinstance(current, list):
        saved, current = dict(enumerate(saved)), dict(enumerate(current))
    elif isinstance(saved, str) and isinstance(current, str):
        old, new = (CALL.fullmatch(text.strip("'\"")) for text in (saved, current))
        if not old or not new or old[1] != new[1]:
            return False
        saved = arguments_in(old[2])
        current = {
            name: value
            for name, value in arguments_in(new[2]).items()
            if name in saved or isinstance(name, int) or not is_default(new[1], name, value)
        }
    if not isinstance(saved, dict) or not isinstance(current, dict) or saved.keys() != current.keys():
        return False
    return all(matches(saved[name], current[name], is_default) for name in saved)


def arguments_in(text: str) -> dict[str | int, str]:
    """``"1, a=f(2, 3)"`` as ``{0: "1", "a": "f(2, 3)"}``."""
    parts, depth = [""], 0
    for token in TOKENS.findall(text):
        depth += (token in "([{") - (token in ")]}")
        if token == "," and not depth:
            parts.append("")
        else:
            parts[-1] += token
    arguments: dict[str | int, str] = {}
    for position, part in enumerate(filter(None, map(str.strip, parts))):
        keyword = KEYWORD.fullmatch(part)
        arguments[keyword[1] if keyword else position] = keyword[2] if keyword else part
    return arguments
