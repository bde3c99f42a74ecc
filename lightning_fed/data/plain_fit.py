"""Keeps a fit without a federated strategy from training on the held-out samples that validate it."""

from __future__ import annotations

import math
from collections.abc import Iterable

from torch.utils.data import SubsetRandomSampler

from lightning_fed._lightning import Trainer, rank_zero_warn


def training_sampler(
    trainer: Trainer, samples: list[int], total: int, batch_size: int, drop_last: bool
) -> Iterable[int] | None:
    """A random order of the training ``samples``; None if the loader should cover all ``total`` samples."""
    if (trainer.state.fn, trainer.state.status) != ("fit", "running") or not trainer.enable_validation:
        return None
    ranks = trainer.world_size if trainer._accelerator_connector.use_distributed_sampler else 1
    rounded = math.floor if drop_last else math.ceil
    batches, of_all = (rounded(math.ceil(size / ranks) / batch_size) for size in (len(samples), total))
    if 0 < batches <= resumed_batches(trainer) < of_all:  # Lightning would repeat the whole epoch
        rank_zero_warn(
            "The checkpoint is from a longer epoch, with the samples of client_eval_split or a smaller batch size. "
            "The fit trains on those samples, so its validation scores are too good. Start a new run."
        )
        return None
    return samples if ranks > 1 else SubsetRandomSampler(samples)  # Lightning shuffles and divides a common order


def resumed_batches(trainer: Trainer) -> int:
    """The minibatches of an unfinished epoch. ``configure_optimizers`` may load data before the loops are restored."""
    loop = trainer._checkpoint_connector._loaded_checkpoint.get("loops", {}).get("fit_loop", {})
    progress = loop.get("epoch_loop.batch_progress") or trainer.fit_loop.epoch_loop.batch_progress.state_dict()
    return progress["current"]["ready"] if trainer.ckpt_path and not progress["is_last_batch"] else 0
