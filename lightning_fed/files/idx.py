"""The IDX files in which MNIST, Fashion-MNIST and EMNIST are published, gzipped or unpacked."""

from __future__ import annotations

import gzip
import math
import zlib
from pathlib import Path

import numpy as np

GZIP, UNSIGNED_BYTES = b"\x1f\x8b", b"\x00\x00\x08"


def find_idx(name: str, folder: Path) -> Path | None:
    """The file of a published name, such as ``train-labels-idx1-ubyte``; also in a folder of that name.

    Some archivers write ``.idx1``.
    """
    names = [stem + suffix for suffix in ("", ".gz") for stem in (name, name.replace("-idx", ".idx"))]
    files = {file.name.lower(): file for place in (folder / name, folder) for file in place.glob("*") if file.is_file()}
    return next((files[each] for each in names if each in files), None)


def read_idx(file: Path, ndim: int) -> np.ndarray:
    """Read a uint8 array with ``ndim`` dimensions. The content, not the name, tells whether the file is gzipped.

    Raises:
        ValueError: if the file is truncated or holds something else.
    """
    content, fix = file.read_bytes(), "Download or copy it again."
    try:
        content = gzip.decompress(content) if content.startswith(GZIP) else content
    except (EOFError, OSError, zlib.error) as error:
        raise ValueError(f"{str(file)!r} is a damaged gzip file ({error}). {fix}") from error
    start = 4 + 4 * ndim
    if len(content) < start or content[:4] != UNSIGNED_BYTES + bytes([ndim]):
        raise ValueError(f"{str(file)!r} is not an IDX file of unsigned bytes with {ndim} dimension(s). {fix}")
    shape = np.frombuffer(content, ">u4", ndim, offset=4).tolist()
    if len(content) - start != math.prod(shape):
        raise ValueError(f"{str(file)!r} declares shape {shape}, but has {len(content) - start} bytes of data. {fix}")
    return np.frombuffer(content, np.uint8, offset=start).reshape(shape).copy()
