"""A table of records in memory. Its errors name columns and lines, never values. R = rows."""

from __future__ import annotations

import re
import shlex
from collections.abc import Mapping, Sequence
from difflib import get_close_matches
from functools import cached_property, lru_cache
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from torch.utils.data import Dataset

from lightning_fed._lightning import rank_zero_info, rank_zero_warn
from lightning_fed.files.columns import (
    PlainNumbers,
    decimal_marks,
    factorize,
    is_zero_padded,
    matches,
    plain_numbers,
    read_numbers,
    text_bytes,
)
from lightning_fed.files.rows import column_name, is_missing_id

MISSING_NUMBER = r"(?i)^(|na|n/a|n\.a\.|#n/a|<na>|nan|null|none|\\N|[?.\x{2013}\x{2014}-])$"
NUMBER_WITH_UNIT = r"^[(+-]?\p{Sc}?[\pZ-]?\pN[\pN.,'\x{2019}\pZ]*[%\p{Sc})]?$"
DATE = r"^(\d{4}[-/.]\d\d?[-/.]\d\d?|\d\d?[-/. ](\d\d?|\pL{3,9})[-/. ]\d{2,4}|\pL{3,9}\.? \d\d?, \d{4})($|[ T])"


class Table(Dataset[dict[str, Any]]):
    """A dataset whose samples map column names to values. Methods also find a column in another case.

    Args:
        columns: by name.
        where: names the table in messages.
        lines: the line of each row in a text file, ``[R]``.
        separator: of a CSV file, whose columns are all text; empty for formats that have types.
    """

    _last_parsed: tuple[str, PlainNumbers | None] | None = None

    def __init__(
        self, columns: Mapping[str, pa.ChunkedArray], where: str, lines: np.ndarray | None = None, separator: str = ""
    ) -> None:
        self.columns, self.where, self.lines, self.separator = dict(columns), where, lines, separator
        self._source_rows: np.ndarray | None = None  # for messages, after rows were dropped
        if not self.columns or not len(self):
            raise ValueError(f"{where} has no rows. Give it a header and one row per sample.")

    @property
    def column_names(self) -> list[str]:
        return [*self.columns]

    def outer_columns(self, count: int) -> list[str]:
        """The first and the last names. A wide table has its labels and ids there, and measurements in between."""
        return [*dict.fromkeys(self.column_names[:count] + self.column_names[-count:])]

    def __len__(self) -> int:
        return len(next(iter(self.columns.values())))

    def __getitem__(self, index: int) -> dict[str, Any]:
        cells = ((name, values[index]) for name, values in self._values.items())
        return {name: _plain(cell.as_py()) if isinstance(cell, pa.Scalar) else cell for name, cell in cells}

    def find(self, name: str) -> str | None:
        """The table's spelling of a column name; None if there is no such column."""
        if name in self.columns:
            return name
        found = [each for each in self.columns if _folded(each) == _folded(name)]
        return found[0] if len(found) == 1 else None

    def require(self, name: str) -> str:
        """As :meth:`find`, but raises a ValueError if there is no such column."""
        if (found := self.find(name)) is not None:
            return found
        if self.separator and not self.has_header():
            fix = "Check the name, and that the file begins with a header that names every column."
        elif close := get_close_matches(name, self.columns, n=1):
            fix = f"Did you mean {close[0]!r}?"
        else:
            fix = f"Its columns are {', '.join(self.column_names[:20])}{', ..' * (len(self.columns) > 20)}."
        raise ValueError(f"{self.where} has no column {name!r}. {fix}")

    def has_header(self) -> bool:
        """False if the names may be a record: one is a number, or occurs again in its column."""
        return not any(
            re.match(r"[+-]?\d", name) or pc.index(self.text(name), name).as_py() >= 0 for name in self.columns
        )

    def locate(self, name: str, rows: np.ndarray) -> str:
        """The start of a message about some rows, bool ``[R]``, of a column."""
        return f"{self.place(rows)}: column {name!r}"

    def place(self, rows: np.ndarray) -> str:
        """The file and line of some rows, bool ``[R]``."""
        first, others = int(rows.argmax()), int(rows.sum()) - 1
        if self._source_rows is not None:
            first = int(self._source_rows[first])
        place = f"row {first} (from 0)" if self.lines is None else f"line {self.lines[first]}"
        return f"{self.where}, {place}{f' and {others} more' * bool(others)}"

    def reject(self, name: str, rows: np.ndarray, problem: str) -> None:
        """Raise a ValueError if any of the rows, bool ``[R]``, is marked."""
        if rows.any():
            raise ValueError(f"{self.locate(name, rows)} {problem}")

    def reject_missing(self, name: str, rows: np.ndarray, problem: str = "has no value") -> None:
        """As :meth:`reject`, for rows that lack a required value."""
        fix = f"Fill it in, or remove the row; for a data table, --data.drop_missing+={shlex.quote(name)} skips it."
        self.reject(name, rows, f"{problem}. {fix}")

    def is_missing(self, name: str) -> np.ndarray:
        """The rows without a value, bool ``[R]``. Among words, ``none`` and ``-`` are values."""
        text = self.text(name)
        missing = matches(text, MISSING_NUMBER)
        if not self.is_numeric(name):
            missing = missing & ~matches(text, "(?i)^(none|-)$")
        return missing

    def drop_missing(self, names: Sequence[str]) -> Table:
        """The rows that have a value in all these columns. Messages keep the line numbers of the source."""
        keep = np.ones(len(self), dtype=bool)
        for name in names:
            codes, values = factorize(self.text(name))
            keep &= ~(self.is_missing(name) | np.array([*map(is_missing_id, values)])[codes])
        if keep.all():
            return self
        if not keep.any():
            raise ValueError(f"{self.where}: drop_missing={[*names]} leaves no rows. List fewer columns.")
        rank_zero_info(f"{self.where}: drop_missing skips {(~keep).sum()} of {len(self)} rows.")
        return self.filter(keep)

    def filter(self, keep: np.ndarray) -> Table:
        """The marked rows, bool ``[R]``. Messages keep the line numbers of the source."""
        columns = dict(zip(self.columns, pa.table(self.columns).filter(keep).columns))
        table = Table(columns, self.where, self.lines, self.separator)
        table._source_rows = np.flatnonzero(keep) if self._source_rows is None else self._source_rows[keep]
        return table

    def text(self, name: str) -> pa.ChunkedArray:
        """A column as text, which is empty where a value is missing."""
        column = self.columns[self.require(name)]
        if self.separator:
            return column
        if pa.types.is_floating(column.type):
            column = pc.if_else(pc.is_nan(column), None, column)
        try:
            return pc.utf8_trim_whitespace(column.cast(pa.string())).fill_null("")
        except pa.ArrowException:
            raise ValueError(f"{self.where}: column {name!r} must hold one number or word per row.") from None

    def _plain_numbers(self, name: str) -> PlainNumbers | None:
        """Callers ask several questions about one column at a time, so the last one is cached."""
        if (last := self._last_parsed) is None or last[0] != name:
            last = self._last_parsed = name, plain_numbers(self.text(name))
        return last[1]

    def has_only_numbers(self, name: str) -> bool:
        """A quick test that a column has no words. It is false for unusual spellings of numbers, too."""
        if _has_number_type(self.columns[self.require(name)]):
            return True
        return (
            not text_bytes(self.text(name)).translate(None, b"0123456789-.,") or self._plain_numbers(name) is not None
        )

    def is_numeric(self, name: str, rows: np.ndarray | slice = slice(None)) -> bool:
        """Whether most values of a column in these rows are numbers, and none is a code such as ``007``."""
        column = self.columns[self.require(name)]
        if not pa.types.is_string(column.type) and not pa.types.is_large_string(column.type):
            return _has_number_type(column)
        text = self.text(name)
        if (plain := self._plain_numbers(name)) is not None:
            values = plain.values[rows]
            has_codes = (values == np.floor(values)).any() and is_zero_padded(text)[rows].any()
            return not has_codes and not np.isnan(values).all()
        if not re.search(rb"[\d\x80-\xff]", text_bytes(text)) or is_zero_padded(text)[rows].any():
            return False
        numbers = matches(text, NUMBER_WITH_UNIT + r"|^[+\x{2212}-]?[.,]?\d[\d.,]*([eE][+-]?\d+)?$")
        numbers = (numbers & ~matches(text, DATE))[rows].sum()
        return bool(2 * numbers > (~matches(text, MISSING_NUMBER))[rows].sum())

    def numbers(self, name: str, alternative: str = "") -> np.ndarray:
        """A column as float64 ``[R]``, with NaN for missing values.

        Raises:
            ValueError: if a value is not a number, or is ambiguous. ``alternative`` is another fix for the first case.
        """
        column = self.columns[self.require(name)]
        if _has_number_type(column) or pa.types.is_boolean(column.type):
            return np.array(column.cast(pa.float64(), safe=False))
        plain, usual_marks = self._plain_numbers(name), set() if self.separator == ";" else {"."}
        if plain is not None and (plain.is_certain or (self._decimal_marks or usual_marks) == {plain.mark}):
            return plain.values.copy()
        text = self.text(name)
        numbers, ambiguous = read_numbers(text, lambda: self._decimal_marks, self.separator)
        self.reject(
            name,
            ambiguous,
            "has a mark before three digits, which may be decimals or thousands. Write the number without a thousands "
            "separator, or with a fourth decimal.",
        )
        if plain is not None and {plain.mark} == usual_marks:
            rank_zero_warn(
                f"{self.where}: the points in column {name!r} separate thousands, because another column has decimal "
                "commas. Remove them or, if they are decimal points, write one number with a fourth decimal."
            )
        fix = f"Write a number without a unit, or leave the field empty{alternative}."
        self.reject(name, np.isnan(numbers) & ~matches(text, MISSING_NUMBER), f"has text among its numbers. {fix}")
        return numbers

    @cached_property
    def _decimal_marks(self) -> set[str]:
        return decimal_marks(self.text(name) for name in self.columns if self.separator and self.is_numeric(name))

    def groups(self, name: str) -> np.ndarray:
        """A column of ids or labels ``[R]``: integers if all are, and otherwise text, so that ``007`` is not ``7``.

        Raises:
            ValueError: if a value is missing.
        """
        codes, values = factorize(self.text(name))
        self.reject_missing(name, np.array([*map(is_missing_id, values)])[codes])
        words = [value for value in values if not re.fullmatch(r"-?(0|[1-9]\d{0,17})([.,]00?)?", value)]
        if words == ["NA"] and len(values) > 1:
            rank_zero_warn(
                f"{self.locate(name, self.is_missing(name))} has NA among numbers, which counts as an id of its own. "
                "If the value is missing, fill it in or skip such rows with drop_missing."
            )
        if not words:
            return np.array([int(re.split("[.,]", value)[0]) for value in values])[codes]
        return np.array(values, dtype=object)[codes]

    @cached_property
    def _values(self) -> dict[str, Any]:
        return {name: self._collatable(name) for name in self.columns}

    def _collatable(self, name: str) -> Any:
        """A column with values that ``default_collate`` accepts: int64, float32, bool, text or arrays."""
        column = self.columns[name]
        if pa.types.is_nested(column.type) or column.type in (pa.binary(), pa.large_binary()):
            return column
        if self.separator and self.is_numeric(name):
            is_whole = column[0].as_py().lstrip("-").isdigit() and matches(column, r"^-?\d{1,18}$").all()
            try:
                return np.asarray(column.cast(pa.int64())) if is_whole else self.numbers(name).astype(np.float32)
            except ValueError as error:  # the module may not use this column
                rank_zero_warn(f"{error} Until then, minibatches hold the column as text.")
        if not _has_number_type(column) and not pa.types.is_boolean(column.type):
            return self.text(name)
        if column.null_count or pa.types.is_floating(column.type) or pa.types.is_decimal(column.type):
            return self.numbers(name).astype(np.float32)
        return np.asarray(column, dtype=bool if pa.types.is_boolean(column.type) else np.int64)


@lru_cache(maxsize=1 << 16)
def _folded(name: str) -> str:
    return column_name(name).replace("_", "")


def _has_number_type(column: pa.ChunkedArray) -> bool:
    return any(test(column.type) for test in (pa.types.is_integer, pa.types.is_floating, pa.types.is_decimal))


def _plain(cell: Any) -> Any:
    """A list of numbers as an array; anything else as it is."""
    try:
        array = np.array(cell) if isinstance(cell, list) else None
        if array is not None and array.dtype == object:
            array = array.astype(np.float32)  # None becomes NaN
    except (TypeError, ValueError):  # lists of different lengths, or of other objects
        return cell
    if array is None or array.dtype.kind not in "fib":
        return cell
    return array.astype(np.float32) if array.dtype.kind == "f" else array
