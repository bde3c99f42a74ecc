"""Base class of callbacks whose stored state has changed between formats."""

from __future__ import annotations

from typing import Any

from lightning_fed._lightning import Callback, LightningModule, Trainer
from lightning_fed.compat.storage import upgrade_checkpoint, versioned


class VersionedCallback(Callback):
    """Records the format and migrates before ``load_state_dict``, for Trainers without a federated strategy."""

    def on_save_checkpoint(self, trainer: Trainer, pl_module: LightningModule, checkpoint: dict[str, Any]) -> None:
        versioned(checkpoint)

    def on_load_checkpoint(self, trainer: Trainer, pl_module: LightningModule, checkpoint: dict[str, Any]) -> None:
        upgrade_checkpoint(checkpoint, trainer.ckpt_path)
