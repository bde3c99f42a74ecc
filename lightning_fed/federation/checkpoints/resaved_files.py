"""Checks a ``.ckpt`` file that no manifest lists, because it was moved alone or saved again with ``torch.save``."""

from __future__ import annotations

import pickletools
import zipfile
import zlib
from collections.abc import Container
from contextlib import suppress
from io import BytesIO
from pathlib import Path
from pickle import UnpicklingError

import torch

from lightning_fed._lightning import get_filesystem
from lightning_fed.federation.checkpoints.weights_checksum import WEIGHTS_CHECKSUM

CHUNK_BYTES = 2**24
ARCHIVE_ERRORS = (zipfile.BadZipFile, EOFError, NotImplementedError, RuntimeError, ValueError, zlib.error)


def has_intact_records(path: Path) -> bool:
    """Whether each record of torch's zip archive matches its CRC-32, which ``torch.load`` does not check."""
    with get_filesystem(path).open(str(path), "rb") as file:
        try:
            with zipfile.ZipFile(file) as archive:
                for record in archive.infolist():
                    with archive.open(record) as content:
                        while record.CRC and content.read(CHUNK_BYTES):  # 0 if torch was told to compute none
                            pass
        except ARCHIVE_ERRORS:
            return False
    return True


def pickled_strings(path: Path) -> set[str]:
    """The strings in a file of ``torch.save``, including its keys, read without creating its objects."""
    with suppress(OSError, *ARCHIVE_ERRORS), get_filesystem(path).open(str(path), "rb") as file:
        archive = zipfile.ZipFile(file)
        pickles = (archive.read(name) for name in archive.namelist() if name.endswith("/data.pkl"))
        return {value for each in pickles for _, value, _ in pickletools.genops(each) if isinstance(value, str)}
    return set()


def is_resaved(path: Path, header: Container[str], original_size: int) -> bool:
    """Whether a loadable file that differs from the original was written by ``torch.save``, and is not damaged."""
    filesystem = get_filesystem(path)
    if WEIGHTS_CHECKSUM not in header or not has_intact_records(path):
        return False
    if filesystem.size(str(path)) != original_size:
        return True
    # It may be the original with damage between its records, in which case torch would write other bytes.
    content, again = filesystem.cat_file(str(path)), BytesIO()
    if not zipfile.ZipFile(BytesIO(content)).namelist()[0].startswith("archive/"):  # torch names it after a path
        return True
    with suppress(UnpicklingError):
        torch.save(torch.load(BytesIO(content), map_location="cpu", weights_only=True), again)
    return again.getvalue() == content
