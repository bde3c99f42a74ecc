"""Reads a table from a CSV file. Excel sheets share its rules for headers and comments."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from itertools import accumulate, filterfalse, islice, takewhile

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.files.columns import read_columns
from lightning_fed.files.encodings import Lines
from lightning_fed.files.numbers import is_number
from lightning_fed.files.rows import LOOKAHEAD, SEPARATORS, QuoteError, Row, check_width, split_rows
from lightning_fed.files.table import Table

LONG_ROW, LONG_ROWS = 800, 10  # the search for the header ends when rows of so many characters lead by so many
SKIPPED_ROW = "a row that begins with # is skipped as a comment. If it is a sample, put another column first."
SKIPPED_HEADER = (
    "this comment is skipped, and a row with numbers names the columns. If the comment is the header, remove its #, "
    "or pass comments='' to numpy.savetxt."
)
JOINED_ROWS = (
    "a field that begins with a quotation mark takes in the following rows. If the mark is part of the text, pass "
    "pandas.read_table(path, quoting=csv.QUOTE_NONE) instead of the file."
)


def read_csv(lines: Lines) -> Table:
    where = lines.where
    separator, header = _find_header(lines)
    skipped, joined = [], []

    def is_data(row: Row) -> bool:
        if is_comment(row):
            if row.width >= len(header.fields) and _may_be_sample(row):
                skipped.append(row.line)
            return False
        if separator == "\t" and any(0 < each.count("\n") * (row.width - 1) == each.count("\t") for each in row.fields):
            joined.append(row.line)
        check_width(row, header, where)
        if row.width < len(header.fields):
            raise ValueError(
                f"{where}, line {row.line}: {row.width} fields, but line {header.line} has {len(header.fields)} "
                "columns. Complete the row, or remove it."
            )
        return True

    columns, numbers = read_columns(lines, separator, header, is_data)
    _warn_of_lines(where, skipped, SKIPPED_ROW)
    _warn_of_lines(where, joined, JOINED_ROWS)
    table = Table(by_name(header.fields, columns, f"{where}, line {header.line}"), where, numbers, separator)
    warn_of_repeated_header(table)
    first = columns[0][-1].as_py()
    if (
        first.casefold() in ("total", "totals", "sum", "grand total")
        and columns[0].index(first).as_py() == len(table) - 1
    ):
        raise ValueError(f"{where}, line {numbers[-1]}: the last row is a total, not a sample. Remove it.")
    return table


def warn_of_repeated_header(table: Table) -> None:
    """Concatenated files keep their headers."""
    rows = np.ones(len(table), dtype=bool)
    for name in table.columns:
        rows &= pc.equal(table.text(name), name).to_numpy()
        if not rows.any():
            return
    rank_zero_warn(f"{table.place(rows)}: this row repeats the header, and counts as a sample. Remove it.")


def is_comment(row: Row) -> bool:
    """A row that begins with an id such as ``#12`` is not one."""
    return row.is_comment and (len(row.fields) == 1 or row.fields[0].startswith("# "))


def _may_be_sample(comment: Row) -> bool:
    return len(comment.fields) > 1 or bool(comment.fields[0][1:2].strip())


def _warn_of_lines(where: str, lines: Sequence[int], problem: str) -> None:
    if lines:
        rank_zero_warn(f"{where}, line {lines[0]}{f' and {len(lines) - 1} more' * (len(lines) > 1)}: {problem}")


def _find_header(lines: Lines) -> tuple[str, Row]:
    """The separator that splits most rows, and the first row that is more than a title."""
    samples: dict[str, list[Row]] = {separator: [] for separator in SEPARATORS}
    leads = accumulate(1 if len(line) > LONG_ROW else -1 for line in islice(lines, LOOKAHEAD))
    count = next((number for number, lead in enumerate(leads) if lead > LONG_ROWS), LOOKAHEAD)
    for separator, rows in samples.items():
        with suppress(QuoteError):  # quotes need not match under the wrong separator
            rows.extend(islice(filterfalse(is_comment, split_rows(lines, separator, lines.where)), count))
    if not any(samples.values()):
        raise ValueError(f"{lines.where} has no rows. Give it a header and one row per sample.")

    def regular_rows(separator: str) -> int:
        return max(Counter(row.width for row in samples[separator] if row.width > 1).values(), default=0)

    separator = max(filter(samples.get, SEPARATORS), key=regular_rows)
    header = first_full_row(samples[separator])
    if any(map(is_number, header.fields)):
        above = takewhile(lambda row: row.line < header.line, split_rows(lines, separator, lines.where))
        names = [row.line for row in above if row.is_comment and len(row.fields) == len(header.fields)]
        _warn_of_lines(lines.where, names[-1:], SKIPPED_HEADER)
    return separator, header


def first_full_row(rows: Sequence[Row]) -> Row:
    width = Counter(len(row.fields) for row in rows).most_common(1)[0][0]
    return next((row for row in rows if 2 * sum(map(bool, row.fields)) > width), rows[0])


def by_name(names: Sequence[str], columns: Sequence[pa.ChunkedArray], where: str) -> dict[str, pa.ChunkedArray]:
    """Without unnamed columns, such as the index that pandas writes."""
    places: dict[str, int] = {}
    for place, name in enumerate(names):
        if name and places.setdefault(name, place) != place:
            raise ValueError(
                f"{where}: columns {places[name] + 1} and {place + 1} have the same name. Give the table a header with "
                "distinct names."
            )
    return {name: columns[place] for name, place in places.items()}
