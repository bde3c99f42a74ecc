"""Compressed files, with the size limit counted after decompression."""

from __future__ import annotations

import zipfile
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pyarrow as pa

from lightning_fed.checks import MAX_FILE_BYTES
from lightning_fed.files.encodings import CHUNK
from lightning_fed.files.folders import is_hidden

COMPRESSED_SUFFIXES = (".gz", ".bz2", ".xz", ".zst", ".zip")


def decompress(path: Path, where: str) -> tuple[Path, bytes]:
    """The name and the content of the file inside a compressed one."""
    from lzma import LZMAError  # some builds of Python lack it

    chunks, size = [], 0
    try:
        with _opened(path, where) as (name, file):
            while chunk := file.read(CHUNK):
                check_decompressed_size(size := size + len(chunk), where)
                chunks.append(chunk)
    except (OSError, EOFError, RuntimeError, LZMAError, zipfile.BadZipFile, zlib.error):
        raise ValueError(f"{where} cannot be decompressed. Check that it is complete and has no password.") from None
    return Path(name), b"".join(chunks)


def check_decompressed_size(size: int, where: str) -> None:
    """Raise a ValueError if so many bytes are too many to be parsed in memory."""
    if size > MAX_FILE_BYTES:
        raise ValueError(
            f"{where} is above the limit of {MAX_FILE_BYTES:,} bytes after decompression. Check the path, or pass a "
            "DataFrame."
        )


@contextmanager
def _opened(path: Path, where: str) -> Iterator[tuple[str, Any]]:
    import lzma

    if (suffix := path.suffix.lower()) != ".zip":
        codec = {".gz": "gzip", ".bz2": "bz2", ".zst": "zstd"}.get(suffix)
        with pa.input_stream(path, codec) if codec else lzma.open(path) as stream:
            yield path.stem, stream
        return
    with zipfile.ZipFile(path) as archive:
        names = [name for name in archive.namelist() if name[-1] != "/" and not any(map(is_hidden, Path(name).parts))]
        if len(names) != 1:
            raise ValueError(f"{where} holds {len(names)} files, {names[:10]}. Unpack it, and give the folder's path.")
        with archive.open(names[0]) as file:
            yield names[0], file
