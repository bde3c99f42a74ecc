"""Delimited text as Arrow columns, and text columns as numbers. R = rows.

Importing pyarrow takes time, so import this module where it is used.
"""

from __future__ import annotations

import unicodedata
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import reduce
from itertools import islice, zip_longest

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.csv

from lightning_fed.files.encodings import Lines
from lightning_fed.files.numbers import PATTERNS, parse_number
from lightning_fed.files.rows import BLANKS, Row, split_rows

BLOCK = 10_000  # rows that are held as Python objects at once
NUMBERS_AT_ONCE = 1 << 16
Block = tuple[list[pa.Array], np.ndarray]


def read_columns(
    lines: Lines, separator: str, header: Row, is_data: Callable[[Row], bool]
) -> tuple[list[pa.ChunkedArray], np.ndarray]:
    """The text of each column below the header, and the line number of each row ``[R]``.

    Arrow reads regular files. It reports no line numbers, so files with comments, ragged rows or unusual quoting are
    read row by row. There ``is_data`` tells rows from comments, and raises for invalid ones.
    """
    blocks = None
    with suppress(pa.ArrowInvalid, UnicodeError):
        blocks = None if separator == BLANKS else _regular_blocks(lines, separator, header)
    if blocks is None:
        rows = (row for row in split_rows(lines, separator, lines.where) if row.line > header.line and is_data(row))
        blocks = [*_blocks_of_rows(rows, header)]
    places = range(len(header.fields))
    columns = [pa.chunked_array([fields[place] for fields, _ in blocks], pa.string()) for place in places]
    return columns, np.concatenate([np.empty(0, np.int32), *(numbers for _, numbers in blocks)])


def _regular_blocks(lines: Lines, separator: str, header: Row) -> list[Block] | None:
    if lines.encoding not in ("utf-8", "utf-8-sig"):
        return None
    names, blocks, line = [*map(str, range(len(header.fields)))], [], header.line + 1
    with pyarrow.csv.open_csv(
        lines.path,
        pyarrow.csv.ReadOptions(column_names=names, skip_rows=header.line, use_threads=False),
        pyarrow.csv.ParseOptions(delimiter=separator, ignore_empty_lines=False, newlines_in_values=True),
        pyarrow.csv.ConvertOptions(column_types=dict.fromkeys(names, pa.string())),
    ) as batches:
        for batch in batches:
            if any(matches(column, '^\\s*#|["\r\n\\x00\ufeff]').any() for column in batch.columns):
                return None
            columns = [*map(_normalized, batch.columns)]
            filled = np.asarray(reduce(pc.or_, (pc.not_equal(column, "") for column in columns)))
            numbers = (line + np.flatnonzero(filled)).astype(np.int32)
            blocks.append((columns if filled.all() else [column.filter(filled) for column in columns], numbers))
            line += len(batch)
    return blocks


def _normalized(column: pa.Array) -> pa.Array:
    if pc.all(pc.string_is_ascii(column)).as_py():
        return pc.utf8_trim_whitespace(column)
    return pa.array([unicodedata.normalize("NFC", field).strip() for field in column.to_pylist()], pa.string())


def _blocks_of_rows(rows: Iterator[Row], header: Row) -> Iterator[Block]:
    while block := [*islice(rows, max(BLOCK // len(header.fields), 200))]:
        columns = zip_longest(header.fields, *(row.fields for row in block), fillvalue="")
        yield [pa.array(each[1:], pa.string()) for each in columns], np.array([row.line for row in block], np.int32)


def matches(column: pa.Array | pa.ChunkedArray, pattern: str) -> np.ndarray:
    """Which fields contain a regular expression, bool ``[R]``."""
    if 2 * len(column[:BLOCK].unique()) < BLOCK < len(column):  # hashing is faster than matching repeated fields
        distinct = column.unique()
        return np.asarray(pc.is_in(column, distinct.filter(pc.match_substring_regex(distinct, pattern))), dtype=bool)
    return np.asarray(pc.match_substring_regex(column, pattern), dtype=bool)


def factorize(column: pa.Array | pa.ChunkedArray) -> tuple[np.ndarray, list[str]]:
    """Each field's position ``[R]`` in the list of distinct fields, and that list."""
    distinct = pc.unique(column)
    return np.asarray(pc.index_in(column, distinct)), distinct.to_pylist()


def read_numbers(
    column: pa.ChunkedArray, marks_of_file: Callable[[], set[str]], separator: str
) -> tuple[np.ndarray, np.ndarray]:
    """The numbers in a text column ``[R]``, NaN where there is none, and which fields are ambiguous ``[R]``.

    A field such as ``1,500`` is read with the decimal mark of its column, or else by the rules of ``NumberFormat``.
    """
    numbers, ambiguous = np.empty(len(column)), np.empty(len(column), dtype=bool)
    marks = None
    for start in range(0, len(column), NUMBERS_AT_ONCE):
        rows = slice(start, start + NUMBERS_AT_ONCE)
        chunk = pa.concat_arrays(column[rows].chunks)
        distinct = chunk.dictionary_encode()
        point, comma = _readings(distinct.dictionary)[:, np.asarray(distinct.indices)]
        values = comma.copy()
        np.copyto(values, point, where=~np.isnan(point))
        unclear = (point < comma) | (point > comma)
        if unclear.any():
            marks = (decimal_marks([column]) or marks_of_file()) if marks is None else marks
            if len(marks) == 1:
                values[unclear] = (point if "." in marks else comma)[unclear]
                unclear[:] = False
            elif not marks and separator != ";":
                unclear &= matches(chunk, ",")
        numbers[rows], ambiguous[rows] = np.where(unclear, np.nan, values), unclear
    return numbers, ambiguous


def decimal_marks(columns: Iterable[pa.ChunkedArray]) -> set[str]:
    """The decimal marks of the fields that can be read in only one way."""
    marks = set()
    for column in columns:
        for chunk in column.chunks:
            no_point, no_comma = map(np.isnan, _readings(chunk.filter(matches(chunk, r"\d[.,]|[.,]\d"))))
            only = {".": no_comma & ~no_point, ",": no_point & ~no_comma}
            marks |= {mark for mark, fields in only.items() if fields.any()}
    return marks


def _readings(chunk: pa.Array) -> np.ndarray:
    """The numbers with a decimal point and with a decimal comma, ``[2, R]``."""
    readings = np.full((2, len(chunk)), np.nan)
    has_digit = matches(chunk, r"^[^eE]*\d")
    for reading, (mark, pattern) in zip(readings, PATTERNS.items()):
        valid = has_digit & matches(chunk, f"^{pattern.pattern}$")
        digits = chunk.filter(valid)
        for grouping in ",. '+".replace(mark, ""):
            digits = pc.replace_substring(digits, grouping, "")
        reading[valid] = pc.replace_substring(digits, ",", ".").cast(pa.float64())
    if (rest := np.isnan(readings).all(axis=0)).any():  # "inf", or digits and signs outside ASCII
        rest &= matches(chunk, r"(?i)[^\x00-\x7f]|inf|^[\d.+-]+_")
        codes, fields = factorize(chunk.filter(rest))
        parsed = [[parse_number(field, mark) for field in fields] for mark in PATTERNS]
        readings[:, rest] = np.array(parsed, dtype=np.float64)[:, codes]
    return readings
