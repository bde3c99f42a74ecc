"""Delimited text as rows of fields: separators, quotes, comments and headers."""

from __future__ import annotations

import csv
import re
import unicodedata
from collections.abc import Collection, Iterable, Iterator
from itertools import islice
from typing import NamedTuple

from lightning_fed._lightning import rank_zero_warn

SEPARATORS = ("\t", ";", ",", "|")  # the comma comes late, because it is also a decimal mark
BLANKS = " "  # as a separator: any run of white space
PARQUET_SUFFIXES = (".parquet", ".pq")
LOOKAHEAD = 200  # rows in which a header or a separator is looked for


class QuoteError(ValueError):
    """A file's quotation marks do not match."""


class Row(NamedTuple):
    """A row that is not empty.

    Attributes:
        line: where it begins, from 1.
        fields: without surrounding blanks, and without empty ones at the end.
        width: the number of fields, with those empty ones.
    """

    line: int
    fields: list[str]
    width: int = 0

    @property
    def is_comment(self) -> bool:
        return self.fields[0].startswith("#") and not is_spreadsheet_error(self.fields[0])


def split_rows(lines: Iterable[str], separator: str, where: str) -> Iterator[Row]:
    """The rows of a file, without empty ones and without a spreadsheet's ``sep=`` line.

    Raises:
        QuoteError: naming the line, if a quotation mark is not closed.
    """
    has_ended = False

    def prepared() -> Iterator[str]:
        nonlocal has_ended
        for index, line in enumerate(lines):
            is_hint = index == 0 and re.fullmatch('"?sep=."?', line)
            yield ("" if is_hint else " ".join(line.split()) if separator == BLANKS else line) + "\n"
        has_ended = True

    reader = csv.reader(prepared(), delimiter=separator, skipinitialspace=True)
    start = 1
    try:
        for record in reader:
            if has_ended:
                raise csv.Error("a quotation mark is not closed")
            fields = [unicodedata.normalize("NFC", field).strip() for field in record]
            while fields and not fields[-1]:
                fields.pop()
            if fields:
                yield Row(start, fields, len(record))
            start = reader.line_num + 1
    except csv.Error as error:
        raise QuoteError(f"{where}, line {start}: {error}. Check the quotation marks from there on.") from None


def find_separator(lines: Iterable[str]) -> str | None:
    """The separator that most lines have outside quotes; None for a single column."""
    sample = [*islice((re.sub('"[^"]*"', "", line) for line in lines if line.strip()[:1] not in ("", "#")), LOOKAHEAD)]
    counts = {separator: sum(separator in line.strip() for line in sample) for separator in SEPARATORS}
    return next((separator for separator, count in counts.items() if 2 * count > len(sample)), None)


def column_name(field: str) -> str:
    """A column name in lower case with underscores: ``Seconds per step`` is ``seconds_per_step``."""
    spaced = re.sub("(?<=[a-z])(?=[A-Z])", " ", unicodedata.normalize("NFKC", field).lstrip("# "))
    return re.sub(r"[\s_-]+", "_", spaced.strip()).casefold()


def find_column(header: Row, names: Collection[str], where: str) -> int | None:
    """The position of the column that has one of these names; None if there is none.

    Raises:
        ValueError: if there are several.
    """
    found = [place for place, field in enumerate(header.fields) if column_name(field) in names]
    if len(found) > 1:
        repeated = [header.fields[place] for place in found]
        raise ValueError(f"{where}, line {header.line}: the columns {repeated} mean the same. Keep one of them.")
    return found[0] if found else None


def check_width(row: Row, header: Row, where: str) -> None:
    """Raise a ValueError if a row has fields for which there is no column."""
    if len(row.fields) > len(header.fields):
        raise ValueError(
            f"{where}, line {row.line}: {len(row.fields)} fields, but line {header.line} has {len(header.fields)} "
            "columns. Remove the extra fields, or put values that contain the separator in quotes."
        )


def warn_of_unused_columns(header: Row, used: Collection[int | None], where: str) -> None:
    """Name the columns that are not read."""
    if unused := [name for place, name in enumerate(header.fields) if name and place not in used]:
        rank_zero_warn(f"{where}, line {header.line}: the columns {unused} are not used.")


def is_missing_id(field: str) -> bool:
    """Whether a field stands for a missing id. ``NA`` does not: it may be Namibia or North America."""
    return field in ("", "nan", "NaN", "n/a", "N/A", "null", "NULL") or is_spreadsheet_error(field)


def is_spreadsheet_error(field: str) -> bool:
    """Whether a field is the result of a failed formula, such as ``#N/A`` or ``#REF!``."""
    return re.fullmatch(r"#N/A|#[A-Z/0]+[!?]", field) is not None
