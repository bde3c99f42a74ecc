"""Files that a step saves: its second pass keeps those of the first, and writes only what the step may need again."""

import os
from collections.abc import Callable
from typing import Any

from lightning_fed._lightning import Trainer, get_filesystem, rank_zero_warn


def is_saved(path: Any) -> bool:
    """Whether the second pass finds the file; if not, the step has moved it or names it anew."""
    if not (exists := get_filesystem(path).exists(os.fspath(path))):
        rank_zero_warn(
            "training_step saves a file under a new name, or moves it, so SAM's second pass saves it again with "
            "perturbed weights. Save in on_train_batch_end."
        )
    return bool(exists)


def save_missing_checkpoint(
    save: Callable[..., None], trainer: Trainer, filepath: Any, *args: Any, **kwargs: Any
) -> None:
    """``Trainer.save_checkpoint``, which all ranks call, although only the first may see the file."""
    if not trainer.strategy.broadcast(trainer.is_global_zero and is_saved(filepath)):
        save(trainer, filepath, *args, **kwargs)
