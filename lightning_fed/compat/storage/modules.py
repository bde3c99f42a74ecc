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


def with_current_hyperparameters(source: Source, weights_only: bool | None) -> Any:
    """The checkpoint itself, or a migrated copy in memory if a migration changes its hyperparameters."""
    try:
        outline = _load(source, "meta", weights_only)
    except (OSError, UnpicklingError):  # Lightning either can read it or reports why not
        return source
    before = repr(outline.get("hyper_parameters"))
    if repr(upgrade_checkpoint(outline, source).get("hyper_parameters")) == before:
        return source
    migrated = BytesIO()
    torch.save(upgrade_checkpoint(_load(source, "cpu", weights_only), source), migrated)
    migrated.seek(0)
    return migrated


def _load(source: Source, device: str, weights_only: bool | None) -> dict[str, Any]:
    if isinstance(source, (str, os.PathLike)):
        filesystem, path = fsspec.core.url_to_fs(os.fspath(source))
        with filesystem.open(path, "rb") as file:
            return _load(file, device, weights_only)
    position = source.tell()
    try:
        return torch.load(source, map_location=device, weights_only=weights_only is not False)
    finally:
        source.seek(position)
