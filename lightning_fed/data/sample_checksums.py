"""Checksums of a few samples, by which processes find out whether they have the same dataset.

A *field* is one tensor, array, image, number or text of a sample. Its checksum does not depend on where the files are
stored, and rarely on rounding errors.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterable, Iterator, Mapping, Sequence, Sized
from itertools import islice
from typing import Any

import numpy as np
import torch
from PIL.Image import Image

MAX_FIELDS, MAX_DEPTH = 32, 4  # of a sample
MAX_ELEMENTS, MAX_BYTES = 256, 2**16  # that are read of an array, and of a file
MANTISSA_BITS = 12
CONTENT = ("tensors", "data", "targets", "labels", "indices")  # where common datasets keep their samples
SCALAR = "scalar "  # before the checksum of a number or a text

Fields = dict[str, str]  # checksums, by their place in the sample
Columns = dict[str, list[str | None]]  # of each field over the samples; None where it says nothing


def fields_of(sample: Any) -> Fields:
    """The checksum of each field of a sample."""
    return dict(islice(_fields(sample, "", MAX_DEPTH), MAX_FIELDS))


def _fields(value: Any, place: str, depth: int) -> Iterator[tuple[str, str]]:
    is_numbers = isinstance(value, (list, tuple)) and len(value) > 2 and all(type(v) in (int, float) for v in value)
    if isinstance(value, (str, os.PathLike)):
        yield place, SCALAR + _checksum(_without_location(os.fspath(value)))
    elif isinstance(value, bytes):
        yield place, _checksum(value)
    elif is_numbers or isinstance(value, (torch.Tensor, np.ndarray, np.generic, Image, int, float)):
        if (numbers := _numbers(value)) is not None:
            mantissas, exponents = np.frexp(np.nan_to_num(numbers))
            rounded = np.round(mantissas * 2**MANTISSA_BITS) + 0.0  # which turns -0.0 into 0.0
            yield place, SCALAR * (len(numbers) == 1) + _checksum(rounded.tobytes() + exponents.tobytes())
    elif depth:
        named = value if isinstance(value, Mapping) else getattr(value, "__dict__", {})
        parts = enumerate(value) if isinstance(value, (list, tuple)) else sorted(named.items(), key=lambda p: str(p[0]))
        for name, part in parts:
            yield from _fields(part, f"{place}/{name}", depth - 1)


def _numbers(value: Any) -> np.ndarray | None:
    """Up to ``MAX_ELEMENTS`` of the nonzero elements, or of all if they are few; None if they are no real numbers."""
    try:
        array = np.asarray(value.detach().cpu().double() if isinstance(value, torch.Tensor) else value).ravel()
    except (TypeError, RuntimeError):  # a sparse or nested tensor
        return None
    if array.dtype.kind not in "biuf":
        return None
    array = array[array != 0] if array.size > MAX_ELEMENTS else array
    return array[:: 1 + array.size // MAX_ELEMENTS].astype(np.float64)


def _without_location(text: str) -> bytes:
    """A file stands for its first bytes, and any other path for its last part."""
    if os.path.isfile(text) and os.access(text, os.R_OK):
        with open(text, "rb") as file:
            return file.read(MAX_BYTES)
    return (text if " " in text else os.path.basename(text)).encode(errors="replace")


def _checksum(content: bytes) -> str:
    return hashlib.blake2b(content, digest_size=6).hexdigest()


def nested(dataset: Any) -> Iterator[Any]:
    """A dataset, and those inside of it, as of a ``Subset`` or a ``ConcatDataset``."""
    yield dataset
    attributes = getattr(dataset, "__dict__", {})
    inner = attributes.get("datasets", [attributes["dataset"]] if "dataset" in attributes else [])
    for each in inner if isinstance(inner, (list, tuple)) else ():
        yield from nested(each)


def content_of(dataset: Any) -> Iterator[Any]:
    """The arrays of numbers that a dataset holds in memory."""
    for each in nested(dataset):
        for value in [each, *(getattr(each, "__dict__", {}).get(name) for name in CONTENT)]:
            first = value
            while isinstance(first, (list, tuple)) and first:
                first = first[0]
            if isinstance(first, (torch.Tensor, np.ndarray, int)):
                yield value


def listed_files(datasets: Iterable[Any], count: int) -> Columns:
    """Checksums of ``count`` files of each attribute that lists one for every sample, as ``ImageFolder.samples``."""
    columns: Columns = {}
    for number, dataset in enumerate(datasets):
        for name, entries in getattr(dataset, "__dict__", {}).items():
            if not (isinstance(entries, (list, tuple)) and entries and isinstance(dataset, Sized)):
                continue
            paths = [entries[index] for index in spread(len(entries), count)]
            paths = [path[0] if isinstance(path, (list, tuple)) and path else path for path in paths]
            are_files = all(isinstance(path, (str, os.PathLike)) and os.path.isfile(path) for path in paths)
            if are_files and len(entries) == len(dataset):
                columns[f"files {number} {name}"] = [fields_of(path)[""] for path in paths]
        if len(columns) >= MAX_FIELDS:
            break
    return columns


def spread(size: int, count: int) -> list[int]:
    """Up to ``count`` indices, evenly spaced."""
    return sorted({number * size // count for number in range(count)}) if size else []


def columns_of(readings: Sequence[Sequence[Fields]], may_have_placeholders: bool) -> Columns:
    """The fields that identify samples.

    A field that changes between two readings of a sample is random. A number or text that repeats may describe the
    process and not the sample.

    Args:
        readings: two of each sample.
        may_have_placeholders: some samples may be absent, so no value that repeats counts.
    """
    columns: Columns = {}
    for place in {place for first, _ in readings for place in first}:
        values = [first.get(place) for first, _ in readings]
        if values == [second.get(place) for _, second in readings]:
            must_be_unique = may_have_placeholders or any(value and value.startswith(SCALAR) for value in values)
            columns[place] = [None if must_be_unique and values.count(value) > 1 else value for value in values]
    return columns


def are_different(one: Columns, other: Columns) -> bool:
    """Whether some field differs in most samples."""
    for place in one.keys() & other.keys():
        differs = [a != b for a, b in zip(one[place], other[place]) if a and b]
        if sum(differs) > len(differs) / 2:
            return True
    return False
