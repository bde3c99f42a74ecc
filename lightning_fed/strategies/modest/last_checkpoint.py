"""Finds the checkpoint to name in the error when no MoDeST node is left."""

from __future__ import annotations

from pathlib import Path

from lightning_fed._lightning import ModelCheckpoint, Trainer


def last_checkpoint(trainer: Trainer) -> str:
    """Where a federation that has died can be taken up again, for a message."""
    callbacks = trainer.checkpoint_callbacks
    files = [Path(path) for c in callbacks if isinstance(c, ModelCheckpoint) for path in saved_by(c)]
    files = [path for path in files if path.exists()]
    if not files:
        return "no checkpoint was saved; add a ModelCheckpoint callback to keep what was reached"
    return f"the last checkpoint is {str(max(files, key=lambda path: path.stat().st_mtime))!r}"


def saved_by(callback: ModelCheckpoint) -> list[str]:
    """The files that a callback has written and not deleted."""
    return [path for path in (callback.last_model_path, *callback.best_k_models, callback.best_model_path) if path]
