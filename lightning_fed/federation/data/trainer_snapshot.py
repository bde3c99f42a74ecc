"""What a loader worker gets of the Trainer, unless it is forked.

A ``collate_fn`` that is a method of a data module refers to the Trainer, which cannot be pickled while it is patched.
"""

from multiprocessing.context import get_spawning_popen
from typing import Any

from lightning_fed._lightning import Trainer

ATTRIBUTES = (
    *("state", "training", "validating", "sanity_checking", "testing", "predicting", "evaluating"),
    *("current_epoch", "global_step", "max_epochs", "min_epochs", "max_steps", "min_steps", "accumulate_grad_batches"),
    *("global_rank", "local_rank", "node_rank", "is_global_zero", "world_size", "num_nodes", "num_devices"),
    *("precision", "fast_dev_run", "default_root_dir", "ckpt_path", "datamodule"),
)


class TrainerSnapshot:
    """The Trainer's stage, counters and ranks at the start of the worker."""

    def __getattr__(self, name: str) -> Any:
        raise AttributeError(
            f"trainer.{name} is not available in a loader worker of a federated run. Read it before you create the "
            "loader, or pass multiprocessing_context='fork' to the DataLoader."
        )


def reduce_for_worker(trainer: Trainer) -> tuple[Any, ...] | None:
    """How to pickle the Trainer for a process that is starting; None if it is pickled for another reason."""
    if get_spawning_popen() is None:
        return None
    # Through Lightning's own properties: the patched ones would take this for a read by user code.
    values = {
        name: getattr(Trainer, name).fget(trainer) if hasattr(Trainer, name) else getattr(trainer, name)
        for name in ATTRIBUTES
    }
    return TrainerSnapshot, (), values
