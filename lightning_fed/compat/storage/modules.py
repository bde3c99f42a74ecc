"""Migration for ``load_from_checkpoint``, which constructs the module before any hook sees the checkpoint."""

from __future__ import annotations

import os
from io import BytesIO
from pickle import UnpicklingError
from typing import IO, Any

import fsspec  # type: ignore[import-untyped]
import torch

from lightning_fed.compat.storage import upgrade_checkpoint

Source = str | os.PathLike[str] | IO[bytes]


def with_current_hyperparameters(source: Source) -> Any:
    """The checkpoint itself, or a migrated copy in memory if a migration changes its hyperparameters."""
    try:
        outline = _read(source, "meta")
    except (OSError, UnpicklingError):  # Lightning either can read it or reports why not
        return source
    before = repr(outline.get("hyper_parameters"))
    if repr(upgrade_checkpoint(outline, source).get("hyper_parameters")) == before:
        return source
    migrated = BytesIO()
    torch.save(upgrade_checkpoint(_read(source, "cpu"), source), migrated)
    migrated.seek(0)
    return migrated


def _read(source: Source, device: str) -> dict[str, Any]:
    if isinstance(source, (str, os.PathLike)):
        filesystem, path = fsspec.core.url_to_fs(os.fspath(source))
        with filesystem.open(path, "rb") as file:
            return _read(file, device)
    position = source.tell()
    try:
        return torch.load(source, map_location=device, weights_only=True)
    finally:
        source.seek(position)
