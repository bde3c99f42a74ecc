"""Delimited text as Arrow columns, and text columns as numbers. R = rows.

Importing pyarrow takes time, so import this module where it is used.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from itertools import islice, zip_longest
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.csv

from lightning_fed.files.encodings import Lines
from lightning_fed.files.numbers import PATTERNS, parse_number
from lightning_fed.files.rows import BLANKS, Row, split_rows

BLOCK = 10_000  # rows that are held as Python objects at once
NUMBERS_AT_ONCE = 1 << 16
BYTES_PER_COLUMN = 1 << 14  # that Arrow parses at once, since each piece of a column has a fixed cost
FIRST_FIELDS = 30  # which usually show the decimal mark
CERTAIN_DECIMALS = re.compile(r"^[+-]?(0\d*|\d{4,})?[.,]|[.,](\d{0,2}|\d{4,})($|[eE])")
NUMBER_BYTES = b"0123456789+-.,eE"
VISIBLE_BYTES = bytes(range(ord("$"), 127))  # ASCII without blanks, quotes and the comment sign
USUAL_MISSING = pa.array(["", "NA", "N/A", "n/a", "NaN", "nan", "NULL", "null", "?", ".", "-"])
AS_FLOATS = pc.CastOptions(pa.float64())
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
    width = len(header.fields)
    names, blocks, line = [*map(str, range(max(header.width, width)))], [], header.line + 1
    size = min(max(BYTES_PER_COLUMN * width, 1 << 20), 1 << 26)
    with pyarrow.csv.open_csv(
        _in_utf8(lines),
        pyarrow.csv.ReadOptions(column_names=names, skip_rows=header.line, use_threads=False, block_size=size),
        pyarrow.csv.ParseOptions(delimiter=separator, ignore_empty_lines=False, newlines_in_values=True),
        pyarrow.csv.ConvertOptions(column_types=dict.fromkeys(names, pa.string())),
    ) as batches:
        for batch in batches:
            columns, filled = batch.columns, np.zeros(len(batch), dtype=bool)
            for place, column in enumerate(columns):
                if text_bytes(column).translate(None, VISIBLE_BYTES):
                    if matches(column, '^\\s+"|[\r\n\\x00\ufeff]' + "|^\\s*#" * (place == 0)).any():
                        return None
                    columns[place] = _normalized(column)
                if not filled.all():
                    filled |= np.diff(_offsets(columns[place])) > 0
            if any(map(text_bytes, columns[width:])):
                return None
            numbers = (line + np.flatnonzero(filled)).astype(np.int32)
            blocks.append(
                (columns if filled.all() else pa.record_batch(columns, names).filter(filled).columns, numbers)
            )
            line += len(batch)
    return blocks


def _in_utf8(lines: Lines) -> Any:
    """A path or a buffer that Arrow's threads can read without calling Python."""
    if lines.encoding in ("utf-8", "utf-8-sig") and not isinstance(lines.path, bytes):
        return lines.path
    content = lines.path if isinstance(lines.path, bytes) else lines.path.read_bytes()
    buffer = pa.BufferOutputStream()
    buffer.write(content.decode(lines.encoding).encode())
    return buffer.getvalue()


def _offsets(chunk: pa.Array) -> np.ndarray:
    return np.frombuffer(chunk.buffers()[1], np.int32, len(chunk) + 1, 4 * chunk.offset)


def text_bytes(column: pa.Array | pa.ChunkedArray) -> bytes:
    """All fields of a text column, one after another."""
    chunks = [(chunk.buffers()[2], _offsets(chunk)) for chunk in getattr(column, "chunks", [column]) if len(chunk)]
    return b"".join(memoryview(content or b"")[offsets[0] : offsets[-1]] for content, offsets in chunks)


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
    if r"\pL" in pattern and text_bytes(column).isascii():  # the class of all letters takes milliseconds to compile
        pattern = pattern.replace(r"\pL", "[A-Za-z]")
    if len(column) > BLOCK > 2 * len(column[:BLOCK].unique()):  # hashing is faster than matching repeated fields
        distinct = column.unique()
        return np.asarray(pc.is_in(column, distinct.filter(pc.match_substring_regex(distinct, pattern))), dtype=bool)
    return np.asarray(pc.match_substring_regex(column, pattern), dtype=bool)


def is_zero_padded(column: pa.ChunkedArray) -> np.ndarray:
    """Which fields are codes such as ``007``, bool ``[R]``."""
    if not (digits := pc.ascii_is_decimal(column).to_numpy()).any():
        return digits
    return digits & pc.starts_with(column, "0").to_numpy() & (pc.binary_length(column).to_numpy() > 1)


def factorize(column: pa.Array | pa.ChunkedArray) -> tuple[np.ndarray, list[str]]:
    """Each field's position ``[R]`` in the list of distinct fields, and that list."""
    distinct = pc.unique(column)
    return np.asarray(pc.index_in(column, distinct)), distinct.to_pylist()


class PlainNumbers(NamedTuple):
    """A column that Arrow can convert.

    Attributes:
        values: NaN where missing, ``[R]``.
        mark: the point or comma that was taken for the decimal mark; empty if there is none.
        is_certain: false if the mark could separate thousands in every field.
    """

    values: np.ndarray
    mark: str
    is_certain: bool


def plain_numbers(column: pa.ChunkedArray) -> PlainNumbers | None:
    """A text column as numbers; None if it has words, units or both marks, and must be read by the full rules."""
    content, values = text_bytes(column), np.full(len(column), np.nan)
    known: np.ndarray | slice = slice(None)
    has_words = bool(content.translate(None, NUMBER_BYTES))
    if has_words or any((ends[1:] - ends[:-1] < 2).any() for ends in map(_offsets, filter(len, column.chunks))):
        filled = pc.invert(pc.is_in(column, USUAL_MISSING))
        column, known = column.filter(filled), filled.to_numpy()
        if (content := text_bytes(column)).translate(None, NUMBER_BYTES):
            return None
    if len(mark := "." * (b"." in content) + "," * (b"," in content)) > 1:
        return None
    try:
        digits = pc.replace_substring(column, ",", ".") if mark == "," else column
        values[known] = pc.call_function("cast", [digits], AS_FLOATS).to_numpy()
    except pa.ArrowInvalid:
        return None
    first = (column[row].as_py() for row in range(min(len(column), FIRST_FIELDS)))
    is_certain = not mark or any(map(CERTAIN_DECIMALS.search, first))
    return PlainNumbers(values, mark, bool(is_certain or matches(column, CERTAIN_DECIMALS.pattern).any()))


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
    marks: set[str] = set()
    for column in columns:
        if (plain := plain_numbers(column)) is not None:
            marks.update(plain.mark if plain.is_certain else "")
            continue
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
