"""Scores are means over sites, so those from before a change of sites must not compete with later ones."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch.optim.lr_scheduler import ReduceLROnPlateau

from lightning_fed._lightning import EarlyStopping, ModelCheckpoint, rank_zero_warn
from lightning_fed._lightning.patches import Patches


def forget_scores(trainer: Any, patches: Patches) -> None:
    """Reset the best scores, and ignore the checkpoint's metrics, with which a resumed fit may end its epoch."""
    rank_zero_warn(
        "The sites differ from those of the checkpoint. Earlier scores are not comparable, so ModelCheckpoint, "
        "EarlyStopping and ReduceLROnPlateau forget their best ones."
    )
    resumed_step = trainer.global_step

    def after_training(check: Callable[..., None], *args: Any) -> None:
        if trainer.global_step > resumed_step:
            check(*args)

    def update_schedulers(update: Callable[..., None], interval: str, update_plateau_schedulers: bool) -> None:
        if trainer.global_step > resumed_step or not update_plateau_schedulers:
            update(interval, update_plateau_schedulers)

    for callback in trainer.callbacks:
        if isinstance(callback, (EarlyStopping, ModelCheckpoint)) and callback.monitor:
            worst = torch.tensor(torch.inf if callback.mode == "min" else -torch.inf)
            if isinstance(callback, EarlyStopping):
                callback.best_score, callback.wait_count = worst, 0
                patches.wrap(callback, "_run_early_stopping_check", after_training)
            else:
                callback.best_k_models = dict.fromkeys(callback.best_k_models, worst)
                callback.best_model_score = callback.kth_value = worst
                patches.wrap(callback, "_save_topk_checkpoint", after_training)
    for config in trainer.lr_scheduler_configs:
        if isinstance(scheduler := config.scheduler, ReduceLROnPlateau):
            scheduler.best, scheduler.num_bad_epochs = scheduler.mode_worse, 0
    patches.wrap(trainer.fit_loop.epoch_loop, "update_lr_schedulers", update_schedulers)
