"""Files with one value per sample, such as the site that it belongs to."""

from __future__ import annotations

import unicodedata
from collections import Counter
from pathlib import Path

import numpy as np

from lightning_fed._lightning import rank_zero_info, rank_zero_warn
from lightning_fed.files.encodings import check_file_size, read_lines
from lightning_fed.files.numbers import is_number
from lightning_fed.files.rows import (
    LOOKAHEAD,
    Row,
    check_width,
    column_name,
    find_column,
    find_separator,
    is_spreadsheet_error,
    split_rows,
    warn_of_unused_columns,
)

CLIENT_COLUMNS = ("client", "client_id")
GROUP_COLUMNS = tuple(
    name + suffix for name in ("site", "user", "writer", "hospital", "speaker") for suffix in ("", "_id")
)
HEADER_WORDS = (*CLIENT_COLUMNS, *GROUP_COLUMNS, "id", "group", "device")


def read_attribute(path: Path, column: str | int | None, num_samples: int, num_clients: int) -> np.ndarray:
    """The value of each sample ``[S]``, from a ``.npy`` file or a table.

    Args:
        path: of the file.
        column: name or position of the column; None if there is only one, or one with a name like ``client``.
        num_samples: S.
        num_clients: N, to recognize values that cannot be the intended groups.

    Raises:
        ValueError: naming the file and line, if the column is not clear or has not one value per sample.
    """
    where = f"the attribute file {str(path)!r}"
    if not path.is_file():
        raise ValueError(f"{where} does not exist.")
    if path.suffix.lower() == ".npy":
        return _read_array(path, column, where)
    lines = read_lines(path, where)
    separator = find_separator(lines)
    rows = [*split_rows(lines, separator or "\t", where)]
    if separator is None:  # the empty rows of a spreadsheet
        rows = [row for row in rows if "".join(row.fields).strip(",; ")]
    if len(rows) > num_samples:
        rows = [row for row in rows if not row.is_comment]
    if not rows:
        raise ValueError(f"{where} is empty. Write one line for each of the {num_samples} training samples.")
    place, start = _locate(rows, column, num_samples, where)
    widest = max(rows[max(start - 1, 0) : start + 1], key=lambda row: len(row.fields))
    values = []
    for row in rows[start:]:
        if start or column is None:
            check_width(row, widest, where)
        value = row.fields[place] if place < len(row.fields) else ""
        if not value or _is_missing(value):
            raise ValueError(f"{where}, line {row.line}: the value is missing ({value!r}). Give every sample a client.")
        values.append(value)
    if len(values) != num_samples:
        raise ValueError(
            f"{where} has {len(values)} values from line {rows[min(start, len(rows) - 1)].line} on, but there are "
            f"{num_samples} training samples. Give one value for each sample, in the order of the dataset."
        )
    return np.array(_checked_groups(values, [row.line for row in rows[start:]], num_clients, where))


def _is_missing(value: str) -> bool:
    return value in ("nan", "NaN", "n/a", "N/A", "null", "NULL") or is_spreadsheet_error(value)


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


def _locate(rows: list[Row], column: str | int | None, num_samples: int, where: str) -> tuple[int, int]:
    """The position of the column, and the index of the first row of data."""
    width = Counter(len(row.fields) for row in rows).most_common(1)[0][0]
    if isinstance(column, str) or (column is None and width > 1):
        for names in (CLIENT_COLUMNS, GROUP_COLUMNS) if column is None else ([column_name(column)],):
            for index, row in enumerate(rows[:LOOKAHEAD]):
                if (found := find_column(row, names, where)) is not None:
                    if column is None:
                        warn_of_unused_columns(row, [found], where)
                    return found, index + 1
        first = next(row for row in rows if len(row.fields) == width)
        if column is None and width == 2 and not first.fields[0]:  # the index that pandas writes
            data = rows[rows.index(first) + 1 :]
            if all(row.fields[0] == str(number) for number, row in enumerate(data)):
                return 1, len(rows) - len(data)
        problem = f"there are {width} columns" if column is None else f"there is no column {column!r}"
        raise ValueError(
            f"{where}, line {first.line}: {problem} in {first.fields[:8]}. Choose that of the clients with "
            "ByAttribute(path, column=...), by its name or its position from 0."
        )
    place = column or 0
    if place >= max(len(row.fields) for row in rows):
        raise ValueError(f"{where} has {width} columns, so column={column} does not exist. Count them from 0.")
    values = [row.fields[place] if place < len(row.fields) else "" for row in rows]
    return place, _count_headings(values, num_samples)


def _count_headings(values: list[str], num_samples: int) -> int:
    """How many of the first values are a title or a header: words that occur only once."""
    if _is_missing(values[0]):
        return 0
    counts = Counter(values)
    words = next((row for row, value in enumerate(values) if value and (counts[value] > 1 or is_number(value))), 0)
    if words and all(map(is_number, {*values[words:]})):
        return words
    surplus = len(values) - num_samples
    if 0 < surplus <= (words or 1) and not is_number(values[0]) and counts[values[0]] == 1:
        return surplus
    return int(counts[values[0]] == 1 and column_name(values[0]) in HEADER_WORDS)


def _checked_groups(values: list[str], lines: list[int], num_clients: int, where: str) -> list[str]:
    """The values, with one spelling for those that Unicode treats as equivalent.

    Raises:
        ValueError: if no two samples share a value, or a misspelling would put two sites on one client.
    """
    first: dict[str, str] = {}
    spelling = {value: first.setdefault(unicodedata.normalize("NFKC", value), value) for value in dict.fromkeys(values)}
    if len(first) == len(values) > num_clients:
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
