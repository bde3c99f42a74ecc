"""Reads the client files of a checkpoint of an earlier format, and passes them through the migration chain."""

from __future__ import annotations

from collections.abc import Callable
from itertools import starmap
from pathlib import Path
from typing import Any

from torch import nn

from lightning_fed.compat.storage import StoredFederation, upgrade_federation
from lightning_fed.federation.checkpoints.manifest import KEY
from lightning_fed.federation.checkpoints.saving import block_name
from lightning_fed.federation.checkpoints.settings import require_equal


def migrated_files(
    checkpoint: dict[str, Any],
    path: Path,
    load: Callable[[str], dict[str, Any]],
    module: nn.Module | None,
    strategy: object = None,
) -> dict[str, dict[str, Any]]:
    """Migrate the checkpoint's header in place, and return its files in the current format, by name.

    Args:
        checkpoint: content of the ``.ckpt`` file.
        path: of that file.
        load: reads a file of the client directory.
        module: that the checkpoint is read for, if any.
        strategy: that resumes from it, if any.

    Raises:
        ValueError: if the module or the strategy does not match the checkpoint.
    """
    header = checkpoint[KEY]
    files = {name: load(name) for name in ("algorithm.pt", *starmap(block_name, header["blocks"]))}
    stored = StoredFederation(path, header, files, checkpoint["state_dict"], module, strategy)
    upgrade_federation(stored)
    for name, (saved, current) in stored.must_match.items():
        require_equal({name: saved}, {name: current}, str(path))
    return stored.files
