"""The order of client ids, which partitions, graphs and tables share."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterable
from typing import Any

from lightning_fed.files.numbers import parse_number


def id_order(value: Any) -> tuple[Any, ...]:
    """A sort key: numbers by value, then names regardless of case, with ``site2`` before ``site10``."""
    text = value.decode(errors="replace") if isinstance(value, bytes) else str(value)
    if (number := as_id(text)) != text:
        return 0, number, text
    parts = re.split(r"(\d+)", unicodedata.normalize("NFKC", text).casefold())
    return 1, [int(part) if place % 2 else part for place, part in enumerate(parts)], text


def as_id(field: str) -> int | float | str:
    """The id in a field: a number if it is one, so that ``3`` and ``3.0`` are the same, and otherwise a name."""
    if field.isdecimal():
        return int(field)
    number = parse_number(field) if re.fullmatch(r"[+-]?[\d.]+([eE][+-]\d+)?", field) else None
    return field if number is None else int(number) if number.is_integer() else number


def client_numbers(ids: Iterable[Any]) -> dict[Any, int]:
    """The client of each id: its position among the sorted ids."""
    return {value: client for client, value in enumerate(sorted({*ids}, key=id_order))}
