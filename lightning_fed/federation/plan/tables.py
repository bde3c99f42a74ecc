"""Tables of numbers about clients in CSV files, with errors that name the file, the line and the fix."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from pathlib import Path

from lightning_fed.files.client_ids import as_id, client_numbers, compare_ids
from lightning_fed.files.encodings import read_lines
from lightning_fed.files.numbers import NumberFormat, is_number
from lightning_fed.files.rows import (
    BLANKS,
    LOOKAHEAD,
    SEPARATORS,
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
        texts: the field of each column.
    """

    where: str
    values: dict[str, float]
    texts: dict[str, str | None]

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


def read_table(
    setting: str, path: str, columns: Sequence[str], *, id_columns: Sequence[str] = (), num_clients: int = 0
) -> Iterator[TableLine]:
    """The lines of a CSV file with a header, without titles, comments and empty rows.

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
    where = f"{setting}={str(path)!r}"
    if not Path(path).is_file():
        raise ValueError(f"{where} is not a file: give the path of a CSV file with {','.join(columns)}.")
    lines = read_lines(Path(path), where)
    separator, header = _find_header(lines, columns, where)
    places = {column: find_column(header, [column], where) or 0 for column in columns}
    warn_of_unused_columns(header, places.values(), where)
    records: dict[int, dict[str, str | None]] = {}
    for row in split_rows(lines, separator, where):
        if row.line < header.line and len(row.fields) >= len(columns) and all(map(is_number, row.fields)):
            raise ValueError(f"{where}, line {row.line}: there are data above the header. Move the header to the top.")
        if row.line > header.line and not row.is_comment:
            check_width(row, header, where)
            fields = dict(enumerate(row.fields))
            records[row.line] = {column: fields.get(place) for column, place in places.items()}
    numbers = NumberFormat((text or "" for record in records.values() for text in record.values()), separator)
    clients = _clients_by_id({record[name] or "" for record in records.values() for name in id_columns}, num_clients)
    for number, record in records.items():
        line = TableLine(f"{where}, line {number}", {}, record)
        for column, text in record.items():
            if column in id_columns and text in clients:
                line.values[column] = clients[text]
            elif column in id_columns and text and not is_number(text):
                raise line.error(
                    f"{column}={text!r} is not a client. Use the numbers 0 to {num_clients - 1}, or exactly "
                    f"num_clients={num_clients} different names."
                )
            else:
                line.values[column] = numbers.read(text, f"{line.where}: {column}")
        yield line


def check_table_ids(setting: str, path: str, columns: Sequence[str], num_id_columns: int, ids: Sequence[str]) -> None:
    """Compare the ids in a table's first ``columns`` with those of the data's clients; see ``compare_ids``."""
    named = columns[:num_id_columns]
    lines = read_table(setting, path, columns, id_columns=named, num_clients=len(ids))
    clients = {as_id(line.texts[name] or ""): line.client(name, len(ids)) for line in lines for name in named}
    compare_ids(f"{setting}={str(path)!r}", clients, ids)


def _find_header(lines: Sequence[str], columns: Sequence[str], where: str) -> tuple[str, Row]:
    """The separator, and the first row that names all columns."""
    line, missing = 1, [*columns]
    for separator in (*SEPARATORS, BLANKS):
        with suppress(ValueError):  # quotes need not match under the wrong separator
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
