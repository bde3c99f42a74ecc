"""Warns if clients ``torch.save`` to the same path in their turns, which leaves one client's values in the file."""

import os
from collections.abc import Callable
from typing import Any

import torch

from lightning_fed._lightning import rank_zero_warn
from lightning_fed._lightning.patches import Patches


def watch_overwritten_files(client: Callable[[], int | None], patches: Patches) -> None:
    """``client`` returns the one whose step or batch hook runs, if any."""
    writers: dict[Any, int] = {}  # the first of each path

    def open_archive(original: Callable[[Any], Any], file: Any) -> Any:
        writer = client() if isinstance(file, str | os.PathLike) else None
        if writer is not None and writers.setdefault(os.fspath(file), writer) != writer:
            rank_zero_warn(
                "A training step or a batch hook calls torch.save for each client with the same path, so the file has "
                "the last client's values and not the global model. Save in on_train_epoch_end, or use ModelCheckpoint."
            )
        return original(file)

    patches.wrap(torch.serialization, "_open_zipfile_writer", open_archive)
