"""Tables of numbers about clients in CSV files, with errors that name the file, the line and the fix."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from itertools import islice, takewhile
from pathlib import Path

import numpy as np

from lightning_fed.files.client_ids import as_id, client_numbers, compare_ids
from lightning_fed.files.encodings import Lines
from lightning_fed.files.numbers import is_number, number_error
from lightning_fed.files.rows import (
    BLANKS,
    LOOKAHEAD,
    SEPARATORS,
    QuoteError,
    Row,
    check_width,
    column_name,
    find_column,
    split_rows,
    warn_of_unused_columns,
)


@dataclass(frozen=True)
class TableLine:
    """One line of a table.

    Attributes:
        where: setting, file and line, for errors.
        values: the number in each column.
    """

    where: str
    values: dict[str, float]

    def error(self, problem: str) -> ValueError:
        """An error about this line; ``problem`` says what is wrong and how to fix it."""
        return ValueError(f"{self.where}: {problem}")

    def client(self, column: str, num_clients: int) -> int:
        """The client that a column names.

        Raises:
            ValueError: if the federation has no such client.
        """
        value = self.values[column]
        if not (0 <= value < num_clients and value == int(value)):
            raise self.error(
                f"{column}={value:g} is not a client of this federation (0 to {num_clients - 1}): correct the line, or "
                f"change num_clients={num_clients}."
            )
        return int(value)


@dataclass(frozen=True)
class NumberTable:
    """The R rows of a table; iterating gives its lines.

    Attributes:
        where: setting and file, for errors.
        lines: the line number of each row, ``[R]``.
        values: the numbers of each column, ``[R]``.
        ids: the number for which each id in the file stands.
    """

    where: str
    lines: np.ndarray
    values: dict[str, np.ndarray]
    ids: dict[int | float | str, float]

    def line(self, row: int) -> TableLine:
        values = {column: float(values[row]) for column, values in self.values.items()}
        return TableLine(f"{self.where}, line {self.lines[row]}", values)

    def __iter__(self) -> Iterator[TableLine]:
        return map(self.line, range(len(self.lines)))

    def clients(self, column: str, num_clients: int) -> np.ndarray:
        """:meth:`TableLine.client` of all rows, ``[R]``."""
        values = self.values[column]
        if (wrong := (values < 0) | (values >= num_clients) | (values != values.round())).any():
            self.line(wrong.argmax()).client(column, num_clients)
        return values.astype(np.int32)


def read_table(
    setting: str, path: str, columns: Sequence[str], *, id_columns: Sequence[str] = (), num_clients: int = 0
) -> NumberTable:
    """A CSV file with a header, without titles, comments and empty rows.

    Args:
        setting: the constructor argument that names the file, for errors.
        path: of the file.
        columns: that are read; others are named in a warning.
        id_columns: those that name clients. If they hold exactly ``num_clients`` different names, or as many positive
            integers, these are replaced by their positions in sorted order.
        num_clients: N.

    Raises:
        ValueError: if the file or a column is missing, a line has too many fields, or a field is not a number.
    """
    from pyarrow import chunked_array

    from lightning_fed.files.columns import decimal_marks, factorize, read_columns, read_numbers

    where = f"{setting}={str(path)!r}"
    if not Path(path).is_file():
        raise ValueError(f"{where} is not a file: give the path of a CSV file with {','.join(columns)}.")
    lines = Lines(Path(path), where)
    separator, header = _find_header(lines, columns, where)
    places = {column: find_column(header, [column], where) or 0 for column in columns}
    warn_of_unused_columns(header, places.values(), where)
    for row in takewhile(lambda row: row.line < header.line, split_rows(lines, separator, where)):
        if len(row.fields) >= len(columns) and all(map(is_number, row.fields)):
            raise ValueError(f"{where}, line {row.line}: there are data above the header. Move the header to the top.")

    def is_data(row: Row) -> bool:
        if not row.is_comment:
            check_width(row, header, where)
        return not row.is_comment

    fields, line_numbers = read_columns(lines, separator, header, is_data)
    texts = {column: fields[place] for column, place in places.items()}
    marks = cache(lambda: decimal_marks(texts.values()))
    clients = _clients_by_id({text for name in id_columns for text in texts[name].unique().to_pylist()}, num_clients)
    table = NumberTable(where, line_numbers, {}, {})
    for column, text in texts.items():
        if column in id_columns:
            codes, ids = factorize(text)
            if clients:
                distinct = np.array([clients[each] for each in ids], dtype=np.float64)
            else:
                distinct = read_numbers(chunked_array([ids], text.type), marks, separator)[0]
            table.ids.update(zip(map(as_id, ids), distinct.tolist()))
            table.values[column] = distinct[codes]
        else:
            table.values[column] = read_numbers(text, marks, separator)[0]
        if (wrong := np.isnan(table.values[column])).any():
            line, field = table.line(int(wrong.argmax())), text[wrong.argmax()].as_py()
            if column in id_columns and field and not is_number(field):
                raise line.error(
                    f"{column}={field!r} is not a client. Use the numbers 0 to {num_clients - 1}, or exactly "
                    f"num_clients={num_clients} different names."
                )
            raise number_error(field or None, f"{line.where}: {column}")
    return table


def check_table_ids(setting: str, path: str, columns: Sequence[str], num_id_columns: int, ids: Sequence[str]) -> None:
    """Compare the ids in a table's first ``columns`` with those of the data's clients; see ``compare_ids``."""
    named = columns[:num_id_columns]
    table = read_table(setting, path, columns, id_columns=named, num_clients=len(ids))
    for name in named:
        table.clients(name, len(ids))
    compare_ids(table.where, {value: int(client) for value, client in table.ids.items()}, ids)


def _find_header(lines: Lines, columns: Sequence[str], where: str) -> tuple[str, Row]:
    """The separator, and the first row that names all columns."""
    line, missing = 1, [*columns]
    for separator in (*SEPARATORS, BLANKS):
        with suppress(QuoteError):  # quotes need not match under the wrong separator
            for row in islice(split_rows(lines, separator, where), LOOKAHEAD):
                names = {*map(column_name, row.fields)}
                absent = [column for column in columns if column not in names]
                if not absent:
                    return separator, row
                if len(absent) < len(missing):
                    line, missing = row.line, absent
    raise ValueError(
        f"{where}, line {line}: the columns {missing} are missing: begin the file with the header {','.join(columns)}."
    )


def _clients_by_id(fields: set[str], num_clients: int) -> dict[str, int]:
    """The client of each field, if the file names all clients by ids of their own; otherwise empty."""
    ids = {text: as_id(text) for text in fields}
    are_names = all(isinstance(value, str) and value for value in ids.values())
    are_positive = all(isinstance(value, int) and value > 0 for value in ids.values())
    clients = client_numbers(ids.values())
    if len(clients) != num_clients or not (are_names or are_positive):
        return {}
    return {text: clients[value] for text, value in ids.items()}
