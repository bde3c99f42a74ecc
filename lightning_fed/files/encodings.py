"""Text files in the encodings that editors, spreadsheets and shells write."""

from __future__ import annotations

import codecs
import io
import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.checks import MAX_FILE_BYTES

CHUNK = 1 << 16
BYTE_ORDER_MARKS = (
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
    (codecs.BOM_UTF8, "utf-8-sig"),
)
# Unassigned bytes, words in another script, and characters of UTF-8.
NOT_WINDOWS_1252 = re.compile(rb"[\x00\x81\x8d\x8f\x90\x9d]|[\x80-\xff]{4}|[\xc2\xc3][\x80-\xbf]|\xe2[\x80-\xbf]{2}")


class Lines:
    """The lines of a table or a graph file, without line endings. Each iteration reads the file again.

    Args:
        path: of the file, or its content.
        where: names the file in messages.

    Raises:
        ValueError: if the file is too large, or is not text.
    """

    def __init__(self, path: Path | bytes, where: str) -> None:
        check_file_size(path, where)
        self.path, self.where = path, where
        with _reading(where):
            self.encoding = _encoding_of(path, where)

    def __iter__(self) -> Iterator[str]:
        with _reading(self.where), io.TextIOWrapper(_open(self.path), self.encoding) as file:
            line = "\n"
            for number, line in enumerate(file, start=1):
                if "\0" in line:
                    raise ValueError(
                        f"{self.where}, line {number}: this is binary data. Save the file as plain text in UTF-8."
                    )
                yield line.replace("\ufeff", "").removesuffix("\n")
            if line.endswith("\n"):
                yield ""


def read_lines(path: Path, where: str) -> list[str]:
    """All :class:`Lines` of a file."""
    return [*Lines(path, where)]


def check_file_size(path: Path | bytes, where: str) -> None:
    """Raise a ValueError if a file is too large to be parsed in memory."""
    if (size := len(path) if isinstance(path, bytes) else path.stat().st_size) > MAX_FILE_BYTES:
        raise ValueError(f"{where} has {size:,} bytes, but the limit is {MAX_FILE_BYTES:,}. Check the path.")


def read_chunks(path: Path | bytes, where: str) -> Iterator[str]:
    """The text of a file in pieces, without a byte order mark and with ``\\n`` for every line ending."""
    with _reading(where):
        yield from _decoded(path, _encoding_of(path, where))


@contextmanager
def _reading(where: str) -> Iterator[None]:
    try:
        yield
    except UnicodeError as error:
        raise ValueError(f"{where} is damaged or mixes encodings ({error}). Save it as UTF-8.") from None
    except OSError as error:
        raise ValueError(f"{where} cannot be read: {error.strerror}.") from None


def _open(path: Path | bytes) -> BinaryIO:
    return io.BytesIO(path) if isinstance(path, bytes) else path.open("rb")


def _decoded(path: Path | bytes, encoding: str) -> Iterator[str]:
    with io.TextIOWrapper(_open(path), encoding) as file:
        while chunk := file.read(CHUNK):
            yield chunk


def _encoding_of(path: Path | bytes, where: str) -> str:
    with _open(path) as file:
        start = file.read(1024)
    for mark, encoding in BYTE_ORDER_MARKS:
        if start.startswith(mark):
            return encoding
    for encoding, high, low in (("utf-16-le", start[1::2], start[::2]), ("utf-16-be", start[::2], start[1::2])):
        if 2 * high.count(0) > len(high) and 0 not in low:
            return encoding
    try:
        for _ in _decoded(path, "utf-8"):
            pass
    except UnicodeDecodeError:
        _require_windows_1252(path, where)
        rank_zero_warn(f"{where} is not in UTF-8 and is read as Windows-1252. If that is wrong, save it as UTF-8.")
        return "cp1252"
    return "utf-8"


def _require_windows_1252(path: Path | bytes, where: str) -> None:
    with _open(path) as file:
        for number, line in enumerate(file, start=1):
            if NOT_WINDOWS_1252.search(line):
                raise ValueError(
                    f"{where} is not in UTF-8, UTF-16 or Windows-1252 (line {number}). Save it as plain text in UTF-8, "
                    "a spreadsheet as 'CSV UTF-8'."
                )
