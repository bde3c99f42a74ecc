"""Reads a square matrix of latencies between locations, such as ping times between cities."""

from __future__ import annotations

from itertools import dropwhile
from pathlib import Path

import numpy as np

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.files.encodings import read_lines
from lightning_fed.files.numbers import NumberFormat, is_number
from lightning_fed.files.rows import BLANKS, Row, column_name, find_separator, split_rows


def read_latency_matrix(path: str, num_clients: int) -> np.ndarray:
    """Seconds from client to client ``[N, N]``, from milliseconds between M locations; client i is at ``i % M``."""
    where = f"latency_matrix_ms={str(path)!r}"
    if not Path(path).is_file():
        raise ValueError(f"{where} is not a file: give the path of a CSV file with a square matrix.")
    lines = read_lines(Path(path), where)
    separator = find_separator(lines) or BLANKS
    rows = _without_labels([row for row in split_rows(lines, separator, where) if not row.is_comment], where)
    if not rows:
        raise ValueError(f"{where} has no numbers: write one row and one column per location.")
    numbers = NumberFormat((field for row in rows for field in row.fields), separator)
    values = []
    for row in rows:
        line, fields = row.line, row.fields
        if len(fields) != len(rows):
            raise ValueError(
                f"{where}, line {line}: {len(fields)} values, but the matrix has {len(rows)} rows. Write one row and "
                "one column per location."
            )
        values.append([numbers.read(field, f"{where}, line {line}: latency") for field in fields])
        if not np.isfinite(values[-1]).all():
            raise ValueError(f"{where}, line {line}: latencies must be finite. Write -1 for a missing measurement.")
    locations = np.arange(num_clients) % len(rows)
    return _filled(np.array(values), where)[np.ix_(locations, locations)] / 1000


def _without_labels(rows: list[Row], where: str) -> list[Row]:
    """Remove titles, a header, and a first column that repeats the header's labels."""
    rows = [*dropwhile(lambda row: len(row.fields) == 1 and not is_number(row.fields[0]), rows)]
    if not rows or is_number(rows[0].fields[0]):
        return rows
    header, *body = rows
    if {"from", "to"} <= {*map(column_name, header.fields)}:
        raise ValueError(f"{where} is a list of pairs, not a matrix: pass it as latency_csv.")
    if not body or len(body[0].fields) != len(body) + 1:
        return body
    if [row.fields[0].casefold() for row in body] != [label.casefold() for label in header.fields[-len(body) :]]:
        raise ValueError(
            f"{where}, line {header.line}: {header.fields[0]!r} is not a number, so this line is read as a header, but "
            "the first column has other labels. Label rows and columns in the same order, or write only numbers."
        )
    return [Row(row.line, row.fields[1:]) for row in body]


def _filled(matrix: np.ndarray, where: str) -> np.ndarray:
    """Replace negative entries, by which ping datasets mark failed measurements."""
    if not (missing := int((matrix < 0).sum())):
        return matrix
    measured = matrix[(matrix >= 0) & ~np.eye(len(matrix), dtype=bool)]
    if not len(measured):
        raise ValueError(f"{where}: all latencies between locations are negative. Write them in milliseconds.")
    median = np.median(measured)
    rank_zero_warn(
        f"{where}: {missing} negative entries count as missing. They take the latency of the opposite direction, or "
        f"else the median of {median:g} ms (0 within a location)."
    )
    np.fill_diagonal(matrix, matrix.diagonal().clip(min=0))
    return np.where(matrix >= 0, matrix, np.where(matrix.T >= 0, matrix.T, median))
