"""Finds the files of a table in a folder, a pattern or a list, and what their paths say about their rows."""

from __future__ import annotations

import glob
import os
from collections.abc import Sequence
from pathlib import Path
from urllib.parse import unquote

from lightning_fed.files.compressed import COMPRESSED_SUFFIXES
from lightning_fed.files.folders import files_below, is_hidden, warn_of_skipped
from lightning_fed.files.rows import PARQUET_SUFFIXES
from lightning_fed.files.workbooks import EXCEL_SUFFIXES, split_sheet

UNSUPPORTED_SUFFIXES = (".xls", ".xlsb", ".ods", ".tar", ".tgz", ".7z")
BINARY_SUFFIXES = (*PARQUET_SUFFIXES, *EXCEL_SUFFIXES, *COMPRESSED_SUFFIXES, *UNSUPPORTED_SUFFIXES)
TABLE_SUFFIXES = (".csv", ".tsv", ".jsonl", ".ndjson", *BINARY_SUFFIXES)


def find_files(path: Path, where: str) -> list[Path]:
    """A file itself, the tables in a folder, or those that match a pattern."""
    if path.is_dir():
        return _tables_in(path, where)
    if split_sheet(path)[0].exists():
        return [path]
    if not glob.has_magic(str(path)):
        raise ValueError(f"{where} does not exist. Give the path of a CSV, Excel, Parquet or JSON Lines file.")
    if not (found := matching_paths(path)):
        raise ValueError(f"{where} matches no file. Check the pattern and the working directory.")
    return [*dict.fromkeys(file for each in found for file in find_files(each, where))]


def matching_paths(path: Path) -> list[Path]:
    """The files and folders that a path stands for: itself, the workbook of a sheet, or the matches of a pattern."""
    if os.path.exists(file := split_sheet(path)[0]):
        return [file]
    return [each for each in map(Path, sorted(glob.glob(str(path), recursive=True))) if not _is_auxiliary(each)]


def _is_auxiliary(path: Path) -> bool:
    return is_hidden(path.name) or path.name.lower().startswith(("readme", "_success", "_metadata", "_common_metadata"))


def _tables_in(folder: Path, where: str) -> list[Path]:
    files = [file for file in files_below(folder) if not _is_auxiliary(file)]
    top = [file for file in files if file.parent == folder]
    for suffixes in (TABLE_SUFFIXES, (".json",), (".txt",)):
        for candidates in (top, files):
            if tables := [file for file in candidates if file.suffix.lower() in suffixes]:
                warn_of_skipped(sorted({*files} - {*tables}), folder, "file", "to read other files, pass a list")
                return tables
    raise ValueError(f"{where} is a folder without CSV, Excel, Parquet or JSON files. Check the path.")


def partition_values(file: Path, folder: Path) -> dict[str, str]:
    """The columns that a partitioned dataset keeps in the names of subfolders, as in ``site=north/0.parquet``."""
    pairs = (part.split("=", 1) for part in file.parent.parts if "=" in part and part not in folder.parts)
    return {unquote(key): unquote(value).replace("__HIVE_DEFAULT_PARTITION__", "") for key, value in pairs}


def site_names(files: Sequence[Path]) -> list[str]:
    """The parts of each path that differ among the files, without suffixes."""
    paths = []
    for file, sheet in map(split_sheet, files):
        inner = Path(file.stem) if file.suffix.lower() in COMPRESSED_SUFFIXES else file
        paths.append([*file.absolute().parent.parts, inner.stem, *filter(None, [sheet])])
    common = {place for place, parts in enumerate(zip(*paths)) if len({*parts}) == 1}
    return ["/".join(part for place, part in enumerate(path) if place not in common) or path[-1] for path in paths]
