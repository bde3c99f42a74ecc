"""Keeps a fit without a federated strategy from training on the held-out samples that validate it."""

from __future__ import annotations

import math
from collections.abc import Iterable

from torch.utils.data import SubsetRandomSampler

from lightning_fed._lightning import Trainer, rank_zero_warn


def training_sampler(trainer: Trainer, samples: list[int], batch_size: int, drop_last: bool) -> Iterable[int] | None:
    """A random order of the training ``samples``; None if the loader should cover the whole dataset."""
    if (trainer.state.fn, trainer.state.status) != ("fit", "running") or not trainer.enable_validation:
        return None
    ranks = trainer.world_size if trainer._accelerator_connector.use_distributed_sampler else 1
    batches = (math.floor if drop_last else math.ceil)(math.ceil(len(samples) / ranks) / batch_size)
    if 0 < batches <= resumed_batches(trainer):  # Lightning would repeat the whole epoch
        rank_zero_warn(
            "The checkpoint is from a longer epoch, which included the samples of client_eval_split. The fit goes on "
            "training on them, so its validation scores are too good. Start a new run."
        )
        return None
    return samples if ranks > 1 else SubsetRandomSampler(samples)  # Lightning shuffles and divides a common order


def resumed_batches(trainer: Trainer) -> int:
    """The minibatches of an unfinished epoch. ``configure_optimizers`` may load data before the loops are restored."""
    loop = trainer._checkpoint_connector._loaded_checkpoint.get("loops", {}).get("fit_loop", {})
    progress = loop.get("epoch_loop.batch_progress") or trainer.fit_loop.epoch_loop.batch_progress.state_dict()
    return progress["current"]["ready"] if trainer.ckpt_path and not progress["is_last_batch"] else 0
