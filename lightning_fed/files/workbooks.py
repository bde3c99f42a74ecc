"""The cells of a sheet in an Excel workbook."""

from __future__ import annotations

import re
import unicodedata
import zipfile
import zlib
from contextlib import closing
from pathlib import Path
from typing import Any

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.files.compressed import check_decompressed_size

EXCEL_SUFFIXES = (".xlsx", ".xlsm")
BYTES_PER_CELL = 8  # empty cells take memory, but no room in the file
# openpyxl shows either formulas or values. An empty value is a result only in a cell of text.
UNCOMPUTED = re.compile(rb'</f></c>|<c (?![^>]*t="str")[^>]*><f[^<]*</f><v(?: ?/>|></v>)')
Cells = dict[int, list[Any]]


def split_sheet(path: Path) -> tuple[Path, str | None]:
    """The file and the sheet in ``book.xlsx#Visits``."""
    file, _, sheet = path.name.rpartition("#")
    return (path.with_name(file), sheet) if file.lower().endswith(EXCEL_SUFFIXES) else (path, None)


def read_sheet(path: Path, sheet: str | None, where: str) -> Cells:
    """The rows that are not empty, by number, of the named sheet or the only visible one with a table."""
    try:
        import openpyxl
    except ImportError:
        raise ValueError(f"{where} is an Excel file. Run `pip install openpyxl`, or save it as CSV.") from None
    try:
        with zipfile.ZipFile(path) as archive:
            check_decompressed_size(sum(member.file_size for member in archive.infolist()), where)
        with closing(openpyxl.load_workbook(path, read_only=True, data_only=True)) as book:
            if sheet in book.sheetnames:
                return _cells(book[sheet], where)
            sheets = {each.title: _cells(each, where) for each in book.worksheets if each.sheet_state == "visible"}
    except (OSError, KeyError, SyntaxError, zipfile.BadZipFile, zlib.error):
        raise ValueError(f"{where} cannot be read as Excel. Check that it is complete and has no password.") from None
    filled = [name for name, rows in sheets.items() if rows]
    tables = [name for name in filled if sum(len(row) - row.count(None) > 1 for row in sheets[name].values()) > 1]
    if not (names := tables or filled):
        return {}
    if sheet is not None or len(names) > 1:
        raise ValueError(f"{where} has the sheets {names}. Choose one, as in '{path.name}#{names[0]}'.")
    return sheets[names[0]]


def _cells(sheet: Any, where: str) -> Cells:
    sheet.reset_dimensions()  # some programs record wrong ones
    rows, width = {}, 0
    for number, row in enumerate(sheet.values, start=1):
        cells = [unicodedata.normalize("NFC", cell).strip() or None if isinstance(cell, str) else cell for cell in row]
        while cells and cells[-1] is None:
            cells.pop()
        if cells:
            rows[number], width = cells, max(width, len(cells))
            check_decompressed_size(BYTES_PER_CELL * width * len(rows), where)
    with sheet._get_source() as xml:
        if len(rows) > 1 and UNCOMPUTED.search(xml.read()):
            rank_zero_warn(
                f"{where}: sheet {sheet.title!r} has formulas without stored results, which count as missing values. "
                "Open the file in a spreadsheet program and save it."
            )
    margin = min((next(at for at, cell in enumerate(row) if cell is not None) for row in rows.values()), default=0)
    return {number: row[margin:] for number, row in rows.items()}
