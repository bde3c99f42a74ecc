"""Numbers in tables, with a decimal point or a decimal comma."""

from __future__ import annotations

import math
import re
import unicodedata
from collections.abc import Iterable

# By decimal mark; digits may be grouped in threes.
PATTERNS = {
    mark: re.compile(rf"[+-]?(\d*|[1-9]\d{{0,2}}([{grouping} ']\d{{3}})+)([{mark}]\d*)?([eE][+-]?\d+)?")
    for mark, grouping in ((".", ","), (",", "."))
}


def parse_number(field: str, mark: str = ".") -> float | None:
    """The number in a field with this decimal mark; None if there is none."""
    text = unicodedata.normalize("NFKC", field).replace("\N{MINUS SIGN}", "-").replace("\N{INFINITY}", "inf")
    if PATTERNS[mark].fullmatch(text):
        text = re.sub("[, ']" if mark == "." else "[. ']", "", text).replace(",", ".")
    elif mark == "," and "." in text:
        return None
    try:
        number = float(text)
    except ValueError:
        return None
    return None if math.isnan(number) else number


def is_number(field: str) -> bool:
    """Whether a field is a number with either decimal mark."""
    return any(parse_number(field, mark) is not None for mark in PATTERNS)


class NumberFormat:
    """The decimal mark of one file, as shown by its fields that can be read in only one way.

    Args:
        fields: all that should hold numbers.
        separator: between the fields. Without other evidence, ``1.234`` is ambiguous only beside semicolons.
    """

    def __init__(self, fields: Iterable[str], separator: str) -> None:
        self.marks: set[str] = set()
        for field in {field for field in fields if "." in field or "," in field}:
            possible = [mark for mark in PATTERNS if parse_number(field, mark) is not None]
            self.marks.update(possible if len(possible) == 1 else ())
        self.prefers_point = separator != ";" and "," not in self.marks

    def read(self, field: str | None, what: str) -> float:
        """The number in a field; ``what`` names the file, line and column for errors.

        Raises:
            ValueError: if it is not a number, or could be two different ones.
        """
        readings = {mark: number for mark in PATTERNS if (number := parse_number(field or "", mark)) is not None}
        if not readings:
            raise number_error(field, what)
        if len({*readings.values()}) == 1:
            return next(iter(readings.values()))
        if len(self.marks) == 1:
            return readings[next(iter(self.marks))]
        if self.prefers_point and "," not in str(field):
            return readings["."]
        raise number_error(field, what)


def number_error(field: str | None, what: str) -> ValueError:
    """The error for a field that is not a number, or could be two different ones."""
    readings = [number for mark in PATTERNS if (number := parse_number(field or "", mark)) is not None]
    if not readings:
        return ValueError(f"{what}={field!r} is not a number: write one number in every column.")
    return ValueError(
        f"{what}={field!r} could be {min(readings):g} or {max(readings):g}. Write it without a thousands separator, or "
        "with a fourth decimal."
    )
