"""Files with one value per sample, such as the site that it belongs to."""

from __future__ import annotations

import unicodedata
from array import array
from collections import Counter
from collections.abc import Iterator
from itertools import islice
from pathlib import Path

import numpy as np

from lightning_fed._lightning import rank_zero_info, rank_zero_warn
from lightning_fed.files.encodings import Lines, check_file_size
from lightning_fed.files.numbers import is_number
from lightning_fed.files.rows import (
    LOOKAHEAD,
    PARQUET_SUFFIXES,
    Row,
    check_width,
    column_name,
    find_column,
    find_separator,
    is_missing_id,
    split_rows,
    warn_of_unused_columns,
)

CLIENT_COLUMNS = ("client", "client_id")
GROUP_COLUMNS = tuple(
    name + suffix for name in ("site", "user", "writer", "hospital", "speaker") for suffix in ("", "_id")
)
HEADER_WORDS = (*CLIENT_COLUMNS, *GROUP_COLUMNS, "id", "group", "device")


def read_attribute(
    path: Path, column: str | int | None, num_samples: int, num_clients: int
) -> tuple[np.ndarray, list[str] | None]:
    """The value of each sample ``[S]``, from a ``.npy`` file or a table.

    Args:
        path: of the file.
        column: name or position of the column; None if there is only one, or one with a name like ``client``.
        num_samples: S.
        num_clients: N, to recognize values that cannot be the intended groups.

    Returns:
        The values and None; for a text file, positions in the sorted list of distinct values, and that list.

    Raises:
        ValueError: naming the file and line, if the column is not clear or has not one value per sample.
    """
    where = f"the attribute file {str(path)!r}"
    if not path.is_file():
        raise ValueError(f"{where} does not exist.")
    if path.suffix.lower() == ".npy":
        return _read_array(path, column, where), None
    if path.suffix.lower() in PARQUET_SUFFIXES:
        return _read_parquet(path, column, where), None
    rows = _Rows(Lines(path, where), num_samples)
    if not rows.widths:
        raise ValueError(f"{where} is empty. Write one line for each of the {num_samples} training samples.")
    place, start = _locate(rows, column, num_samples, where)
    top = [*islice(rows, max(start - 1, 0), start + 1)]
    widest = max(top, key=lambda row: len(row.fields))
    codes, first_lines = array("i"), []
    code_of: dict[str, int] = {}
    for row in islice(rows, start, None):
        if start or column is None:
            check_width(row, widest, where)
        if (value := _field(row, place)) not in code_of:
            if is_missing_id(value):
                raise ValueError(
                    f"{where}, line {row.line}: the value is missing ({value!r}). Give every sample a client."
                )
            code_of[value] = len(code_of)
            first_lines.append(row.line)
        codes.append(code_of[value])
    if len(codes) != num_samples:
        raise ValueError(
            f"{where} has {len(codes)} values from line {top[-1].line} on, but there are "
            f"{num_samples} training samples. Give one value for each sample, in the order of the dataset."
        )
    groups = _checked_groups([*code_of], first_lines, num_samples, num_clients, where)
    names, positions = np.unique(groups, return_inverse=True)
    return positions.astype(np.min_scalar_type(len(names)))[np.asarray(codes)], names.tolist()


class _Rows:
    """The rows of a file, read again by each iteration. Lines with ``#`` are values if there are too few others."""

    def __init__(self, lines: Lines, num_samples: int) -> None:
        self.lines, self.separator, self.has_comments = lines, find_separator(lines), False
        kinds = Counter((len(row.fields), row.is_comment) for row in self)
        self.has_comments = kinds.total() > num_samples and any(is_comment for _, is_comment in kinds)
        self.widths: Counter[int] = Counter()
        for (width, is_comment), count in kinds.items():
            if not (is_comment and self.has_comments):
                self.widths[width] += count

    def __iter__(self) -> Iterator[Row]:
        rows = split_rows(self.lines, self.separator or "\t", self.lines.where)
        if self.separator is None:  # the empty rows of a spreadsheet
            rows = (row for row in rows if "".join(row.fields).strip(",; "))
        return (row for row in rows if not row.is_comment) if self.has_comments else rows


def _field(row: Row, place: int) -> str:
    return row.fields[place] if place < len(row.fields) else ""


def _read_parquet(path: Path, column: str | int | None, where: str) -> np.ndarray:
    from lightning_fed.files.table_formats import read_parquet

    table = read_parquet(path, where)
    if isinstance(column, str):
        return table.groups(column)
    names = table.column_names
    if column is None:
        found = (find_column(Row(1, names), usual, where) for usual in (CLIENT_COLUMNS, GROUP_COLUMNS))
        column = 0 if len(names) == 1 else next((place for place in found if place is not None), None)
    if column is None or column >= len(names):
        raise ValueError(f"{where} has the columns {names[:20]}. Choose one with ByAttribute(path, column=...).")
    return table.groups(names[column])


def _read_array(path: Path, column: str | int | None, where: str) -> np.ndarray:
    if column is not None:
        raise ValueError(f"column={column!r} does not apply to {where}. Save only that column, and remove column.")
    check_file_size(path, where)
    try:
        return np.asarray(np.load(path, allow_pickle=False))
    except (ValueError, EOFError):
        raise ValueError(
            f"{where} is not an array of numbers or strings. Save it with np.save(path, np.array(list(values)))."
        ) from None


def _locate(rows: _Rows, column: str | int | None, num_samples: int, where: str) -> tuple[int, int]:
    """The position of the column, and the index of the first row of data."""
    width = rows.widths.most_common(1)[0][0]
    if isinstance(column, str) or (column is None and width > 1):
        for names in (CLIENT_COLUMNS, GROUP_COLUMNS) if column is None else ([column_name(column)],):
            for index, row in enumerate(islice(rows, LOOKAHEAD)):
                if (found := find_column(row, names, where)) is not None:
                    if column is None:
                        warn_of_unused_columns(row, [found], where)
                    return found, index + 1
        start, first = next((index, row) for index, row in enumerate(rows, 1) if len(row.fields) == width)
        if column is None and width == 2 and not first.fields[0]:  # the index that pandas writes
            data = islice(rows, start, None)
            if all(row.fields[0] == str(number) for number, row in enumerate(data)):
                return 1, start
        problem = f"there are {width} columns" if column is None else f"there is no column {column!r}"
        raise ValueError(
            f"{where}, line {first.line}: {problem}. Choose that of the clients with "
            "ByAttribute(path, column=...), by its name or its position from 0."
        )
    place = column or 0
    if place >= max(rows.widths):
        raise ValueError(f"{where} has {width} columns, so column={column} does not exist. Count them from 0.")
    values = [_field(row, place) for row in islice(rows, LOOKAHEAD)]
    return place, _count_headings(values, Counter(_field(row, place) for row in rows), num_samples)


def _count_headings(values: list[str], counts: Counter[str], num_samples: int) -> int:
    """How many of the first values are a title or a header: words that occur only once in the file's ``counts``."""
    if values[0] and is_missing_id(values[0]):
        return 0
    words = next((row for row, value in enumerate(values) if value and (counts[value] > 1 or is_number(value))), 0)
    if words and all(map(is_number, counts - Counter(values[:words]))):
        return words
    surplus = counts.total() - num_samples
    if 0 < surplus <= (words or 1) and not is_number(values[0]) and counts[values[0]] == 1:
        return surplus
    return int(counts[values[0]] == 1 and column_name(values[0]) in HEADER_WORDS)


def _checked_groups(values: list[str], lines: list[int], num_samples: int, num_clients: int, where: str) -> list[str]:
    """The distinct values, with one spelling for those that Unicode treats as equivalent.

    Raises:
        ValueError: if no two samples share a value, or a misspelling would put two sites on one client.
    """
    first: dict[str, str] = {}
    spelling = {value: first.setdefault(unicodedata.normalize("NFKC", value), value) for value in values}
    if len(first) == num_samples > num_clients:
        raise ValueError(
            f"{where} has another value on every line, so there are no groups. Separate its columns with commas and "
            "choose one with column=..., or use IID()."
        )
    folded: dict[str, str] = {}
    keys = {value: value.casefold().removesuffix(".0").rstrip(".") for value in first.values()}
    pairs = [(folded.setdefault(key, value), value) for value, key in keys.items()]
    if similar := next((pair for pair in pairs if pair[0] != pair[1]), None):
        problem = f"{where}, line {lines[values.index(similar[1])]}: {similar[1]!r} differs from {similar[0]!r}"
        if len(folded) == num_clients:
            raise ValueError(f"{problem}, so there are more values than num_clients={num_clients}. Use one spelling.")
        rank_zero_warn(f"{problem}, so they are different groups.")
    if len(first) > num_clients:
        rank_zero_info(f"There are {len(first)} values in {where}, so some of the {num_clients} clients hold several.")
    return [spelling[value] for value in values]
