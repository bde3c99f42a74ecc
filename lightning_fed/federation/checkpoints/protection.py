"""A checkpoint that this release cannot read is never overwritten or deleted."""

from __future__ import annotations

import uuid
from pathlib import Path

from lightning_fed._lightning import get_filesystem, rank_zero_warn
from lightning_fed.federation.checkpoints.durable_files import UrlPath, move, was_written_here
from lightning_fed.federation.checkpoints.manifest import Manifest, damage, directories_for, files_in, files_with, peek


def protect(path: Path) -> None:
    """Call before replacing or deleting a checkpoint: a damaged one is moved to a folder ``damaged-*`` beside it.

    An error instead would stop every run that has fallen back from a damaged ``last.ckpt`` at its next save.

    Raises:
        NewerFormatError: if a later release wrote it.
    """
    # A remote `isfile` may answer from an old listing, and takes a failed request for a missing file.
    is_there = path in files_in(path.parent) if isinstance(path, UrlPath) else get_filesystem(path).isfile(str(path))
    if not is_there or path.is_symlink() or was_written_here(path):
        return
    peek(path)
    if not (wrong := damage(path)):
        return
    directories = [
        directory
        for directory in directories_for(path)
        if not (manifest := Manifest.read(directory, insists=True))
        or {*files_with(manifest.ordinary, path.parent)} <= {path}
    ]  # a renamed checkpoint still needs the others
    folder = path.with_name(f"damaged-{uuid.uuid4().hex[:8]}")
    for part in (path, *directories):
        move(part, folder / part.name)
    rank_zero_warn(f"the checkpoint {str(path)!r} is damaged ({'; '.join(wrong)}), and was moved to {str(folder)!r}.")
