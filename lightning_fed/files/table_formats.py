"""Reads a table from CSV, Excel, Parquet or JSON files, or from a DataFrame, an Arrow table or a list of records."""

from __future__ import annotations

import json
import os
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import filterfalse, islice, zip_longest
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.parquet

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.files.columns import BLOCK, USUAL_MISSING
from lightning_fed.files.compressed import COMPRESSED_SUFFIXES, check_decompressed_size, decompress
from lightning_fed.files.csv_table import by_name, first_full_row, is_comment, read_csv, warn_of_repeated_header
from lightning_fed.files.encodings import Lines, check_file_size, read_chunks
from lightning_fed.files.folders import list_folder, warn_of_skipped
from lightning_fed.files.joined_table import join_tables
from lightning_fed.files.rows import LOOKAHEAD, PARQUET_SUFFIXES, Row, check_width
from lightning_fed.files.table import Table
from lightning_fed.files.table_paths import (
    BINARY_SUFFIXES,
    TABLE_SUFFIXES,
    UNSUPPORTED_SUFFIXES,
    find_files,
    partition_values,
    site_names,
)
from lightning_fed.files.values import is_path_list
from lightning_fed.files.workbooks import EXCEL_SUFFIXES, Cells, read_sheet, split_sheet

Columns = dict[str, pa.ChunkedArray]


def as_table(source: Any, name: str, *, client_column: str | None = None) -> Table:
    """The table in files or a Python object; ``name`` is the argument, for messages.

    If the files of a folder, pattern or list lack ``client_column``, their names become its values.

    Raises:
        ValueError: if it is not a table, naming the line of a file where possible.
    """
    if isinstance(source, Table):
        return source
    if isinstance(source, (str, os.PathLike)):
        return _read_path(Path(source).expanduser(), f"{name}={os.fspath(source)!r}", client_column)
    if is_path_list(source):
        files = [file for each in source for file in find_files(Path(each).expanduser(), f"{name}={str(each)!r}")]
        return _read_files(files, Path(os.path.commonpath([*map(os.path.abspath, source)])), name, client_column)
    if hasattr(source, "with_format") and not isinstance(source, Mapping):  # Hugging Face
        source = source.with_format("arrow")[:]
    if isinstance(source, pd.DataFrame):
        levels = [level for level in source.index.names if level is not None and level not in source.columns]
        source = source.reset_index(levels) if levels else source
        columns = [_column(values, str(column), name) for column, values in source.items()]
        return Table(by_name([*map(str, source.columns)], columns, name), name)
    if hasattr(source, "__arrow_c_stream__"):
        source = pa.table(source)
        return Table(by_name(source.column_names, source.columns, name), name)
    with suppress(TypeError, LookupError):
        if isinstance(source[0], Mapping):
            return Table(_of_records((source[row] for row in range(len(source))), name), name)
    raise ValueError(f"{name} is a {type(source).__name__}, not a table. Pass a path, a DataFrame or a list of dicts.")


def _read_path(path: Path, where: str, client_column: str | None) -> Table:
    if path.is_dir():
        is_parquet = path.suffix.lower() in PARQUET_SUFFIXES
        table = read_parquet(path, where) if is_parquet else _read_json_folder(path, where)
        if table is not None and (client_column is None or table.find(client_column) or table.find("user")):
            return table
    if (files := find_files(path, where)) != [path]:
        return _read_files(files, path, where, client_column)
    return _read_file(path, where)


def _read_json_folder(folder: Path, where: str) -> Table | None:
    """The JSON files of a folder, as LEAF writes them; None if there are none, or they only describe other tables."""
    files = list_folder(folder)[0]
    others = [file for file in files if file.suffix.lower() in TABLE_SUFFIXES]
    try:
        parts = [_read_json(file, f"{where}, {file.name}") for file in files if file.suffix.lower() == ".json"]
    except ValueError:
        if others:
            return None
        raise
    if not parts:
        return None
    warn_of_skipped(others, folder, "file", "to read them with the JSON files, pass a list")
    columns = _joined([part.columns for part in parts], where)
    if names := [name for name in columns if any(part.find(name) not in (name, None) for part in parts)]:
        rank_zero_warn(f"{where}: {names[:10]} are separate columns. To join them, pass {str(folder / '*.json')!r}.")
    return Table(columns, where)


def _read_files(files: list[Path], root: Path, where: str, client_column: str | None) -> Table:
    parts: dict[str, Table] = {}
    for file, site in zip(files, site_names(files)):
        place = f"{where}, {file.relative_to(root) if root in file.parents else file}"
        if site in parts:
            raise ValueError(f"{place} has the same name as {parts[site].where}. Leave one out, or rename it.")
        if file.suffix.lower() in PARQUET_SUFFIXES and not _has_parquet_rows(file, place):
            continue
        part = parts[site] = _read_file(file, place)
        for name, value in partition_values(file, root).items():
            _add_constant(part, name, value)
    if not parts:
        return Table({}, where)
    if client_column is not None and not any(part.find(client_column) for part in parts.values()):
        rank_zero_warn(f"{where}: no file has a column {client_column!r}, so each file is a client with its name.")
        for site, part in parts.items():
            _add_constant(part, client_column, site)
    return join_tables([*parts.values()], where)


def _add_constant(table: Table, name: str, value: str) -> None:
    if table.find(name) is None:
        table.columns[name] = pa.chunked_array([pa.repeat(value, len(table))])


def _has_parquet_rows(path: Path, where: str) -> bool:
    """Also checks the size. Spark writes parts without rows."""
    try:
        about = pyarrow.parquet.read_metadata(path)
    except (pa.ArrowException, OSError):
        return True  # reading reports it
    size = sum(about.row_group(group).total_byte_size for group in range(about.num_row_groups))
    check_decompressed_size(max(size, about.num_rows * about.num_columns), where)
    return bool(about.num_rows)


def _read_file(path: Path, where: str) -> Table:
    path, sheet = split_sheet(path)
    suffix = path.suffix.lower()
    if suffix in PARQUET_SUFFIXES:
        return read_parquet(path, where)
    if suffix in EXCEL_SUFFIXES:
        return _of_cells(read_sheet(path, sheet, where), where)
    if suffix in UNSUPPORTED_SUFFIXES:
        raise ValueError(f"{where}: {suffix} files are not supported. Save the table as CSV, .xlsx or Parquet.")
    content: Path | bytes = path
    if suffix in COMPRESSED_SUFFIXES:
        inner, content = decompress(path, where)
        if (suffix := inner.suffix.lower()) in BINARY_SUFFIXES:
            raise ValueError(f"{where} holds a {suffix} file. Unpack it first.")
    if suffix == ".json":
        return _read_json(content, where)
    return (_read_json_lines if suffix in (".jsonl", ".ndjson") else read_csv)(Lines(content, where))


def _of_cells(cells: Cells, where: str) -> Table:
    texts = (Row(line, ["" if cell is None else str(cell) for cell in row]) for line, row in cells.items())
    if not (rows := [*filterfalse(is_comment, texts)]):
        return Table({}, where)
    header = first_full_row(rows[:LOOKAHEAD])
    rows = [row for row in rows if row.line > header.line]
    for row in rows:
        check_width(row, header, where)
    columns, missing = [], {None, "#N/A", *USUAL_MISSING.to_pylist()}
    for name, *values in zip_longest(header.fields, *(cells[row.line] for row in rows)):
        kinds = {type(value) for value in values if value not in missing}
        if kinds in ({int}, {float}, {int, float}, {bool}):
            columns.append(_column([None if value in missing else value for value in values], name, where))
        else:
            columns.append(pa.chunked_array([["" if value is None else str(value) for value in values]], pa.string()))
    named = by_name(header.fields, columns, f"{where}, line {header.line}")
    table = Table(named, where, np.array([row.line for row in rows]))
    warn_of_repeated_header(table)
    return table


def read_parquet(path: Path, where: str) -> Table:
    """A Parquet file or folder, without the unnamed index that pandas stores."""
    try:
        table = pyarrow.parquet.read_table(path, use_threads=False)
    except (pa.ArrowException, OSError):
        raise ValueError(f"{where} cannot be read as Parquet. Check that the file is complete.") from None
    for name, _, value in (folder.name.partition("=") for folder in sorted(path.rglob("*=0?*"))):
        if value.isdigit() and name in table.column_names and int(value) in table[name].unique().to_pylist():
            rank_zero_warn(
                f"{where}: the partition {name}={value} is read as the number {int(value)}. To keep it as text, pass "
                f"{str(path / '**' / '*.parquet')!r}."
            )
            break
    return as_table(table.select([name for name in table.column_names if not name.startswith("__index_level_")]), where)


def _read_json_lines(lines: Lines) -> Table:
    def record(line: str, number: int) -> dict[str, Any]:
        with suppress(json.JSONDecodeError):
            if isinstance(found := json.loads(line), dict):
                return found
        raise ValueError(f"{lines.where}, line {number}: this is not a JSON object. Write one object per line.")

    numbers = np.fromiter((number for number, line in enumerate(lines, 1) if line.strip()), np.int32)
    records = (record(line, number) for number, line in enumerate(lines, 1) if line.strip())
    return Table(_of_records(records, lines.where), lines.where, numbers)


def _read_json(path: Path | bytes, where: str) -> Table:
    """LEAF's format, as the columns ``x``, ``y`` and ``user``; a list of records; or JSON Lines."""

    def compact(entry: dict[str, Any]) -> dict[str, Any]:  # only one user's samples are Python objects at a time
        is_user = is_leaf and all(isinstance(entry.get(key), list) for key in "xy")
        return {key: _column(entry[key], key, where) for key in "xy"} if is_user else entry

    check_file_size(path, where)
    text = "".join(read_chunks(path, where))
    is_leaf = '"user_data"' in text and text[:100].lstrip().startswith("{")
    try:
        content = json.loads(text, object_hook=compact)
    except json.JSONDecodeError as error:
        if error.msg == "Extra data":
            return _read_json_lines(Lines(path, where))
        raise ValueError(f"{where}, line {error.lineno}: invalid JSON ({error.msg}).") from None
    del text
    if isinstance(content, list) and all(isinstance(record, dict) for record in content):
        return Table(_of_records(content, where), where)
    if not is_leaf or not isinstance(content.get("user_data"), dict):
        raise ValueError(f"{where} must hold a list of objects, or LEAF's object with the key 'user_data'.")
    parts = []
    for user, data in content["user_data"].items():
        if not (isinstance(data, dict) and isinstance(data.get("x"), pa.ChunkedArray)) or len(data["x"]) != len(
            data["y"]
        ):
            raise ValueError(f"{where}: user {user!r} must have two lists of equal length, 'x' and 'y'.")
        parts.append({**data, "user": _column([user] * len(data["x"]), "user", where)})
    return Table(_joined(parts, where), where)


def _of_records(records: Iterable[Mapping[str, Any]], where: str) -> Columns:
    parts, remaining = [], iter(records)
    while block := [*islice(remaining, BLOCK // 10)]:
        names = dict.fromkeys(name for record in block for name in record)
        parts.append({str(name): _column([record.get(name) for record in block], name, where) for name in names})
    return _joined(parts, where)


def _column(values: Any, name: str, where: str) -> pa.ChunkedArray:
    """Python values as a column; a mix of numbers and words becomes text."""
    with suppress(pa.ArrowException, OverflowError, TypeError):
        return pa.table({name: pa.array(values, from_pandas=True)})[name]
    values = [value.tolist() if hasattr(value, "tolist") else value for value in values]
    with suppress(pa.ArrowException, OverflowError, TypeError):
        return pa.chunked_array([pa.array(values, from_pandas=True)])
    if not all(map(pd.api.types.is_scalar, values)):
        raise ValueError(f"{where}: column {name!r} must hold numbers, text or arrays. For others, write a Dataset.")
    return pa.chunked_array([[None if pd.isna(value) else str(value) for value in values]], pa.string())


def _joined(parts: Sequence[Columns], where: str) -> Columns:
    columns, sizes = {}, [len(next(iter(part.values()), ())) for part in parts]
    for name in dict.fromkeys(name for part in parts for name in part):
        pieces = [pa.table({name: part.get(name, pa.nulls(size))}) for part, size in zip(parts, sizes)]
        try:
            columns[name] = pa.concat_tables(pieces, promote_options="permissive")[name]
        except pa.ArrowException:
            columns[name] = _column([value for piece in pieces for value in piece[name].to_pylist()], name, where)
    return columns
