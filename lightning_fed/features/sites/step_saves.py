"""Lets all sites save together although, under manual optimization, each counts its own ``global_step``."""

from __future__ import annotations

import warnings
from collections.abc import Callable
from functools import partial

from lightning_fed._lightning import ModelCheckpoint, Trainer, TrainerFn
from lightning_fed._lightning.patches import Patches
from lightning_fed.federation.checkpoints.folders import saving_callbacks
from lightning_fed.federation.extension import Extension
from lightning_fed.federation.federation import Federation


class StepSaves(Extension):
    """``ModelCheckpoint`` skips a save if no optimizer has stepped since the last one. Here any site's step counts."""

    def __init__(self, federation: Federation) -> None:
        self.federation = federation
        self._last_count: int | None = None
        self._increments: set[int] = set()  # of `global_step` in a Trainer step

    def setup(self, trainer: Trainer, patches: Patches) -> None:
        self._trainer = trainer
        if trainer.state.fn == TrainerFn.FITTING and not self.federation.ranks.is_elastic:
            for callback in saving_callbacks(trainer):
                patches.wrap(callback, "_should_skip_saving_checkpoint", partial(self._should_skip, callback))

    def end_batch(self) -> None:
        """Warn once if saves by steps may part, which only a message after every step could prevent."""
        trainer, last, self._last_count = self._trainer, self._last_count, self._trainer.global_step
        if last is None or len(self._increments) > 1 or trainer.lightning_module.automatic_optimization:
            return
        self._increments.add(trainer.global_step - last)
        saves_by_steps = any(each._every_n_train_steps for each in saving_callbacks(trainer))
        if len(self._increments) > 1 and saves_by_steps and not self.federation.ranks.is_elastic:
            warnings.warn(
                "ModelCheckpoint saves by global_step, which each site counts itself, and training_step does not "
                "always take the same number of optimizer steps. Unless all sites do so alike, they save at different "
                "times and the fit fails. Save with every_n_epochs.",
                stacklevel=1,
            )

    def _should_skip(self, callback: ModelCheckpoint, skip: Callable[[Trainer], bool], trainer: Trainer) -> bool:
        """Save if any site has stepped. This is a collective call, so batch hooks, which are asynchronous, omit it."""
        module = trainer.lightning_module
        if not module.automatic_optimization and module._current_fx_name in ("on_validation_end", "on_train_epoch_end"):
            is_saved = callback._last_global_step_saved == trainer.global_step
            if not all(self.federation.ranks.gather_plain(is_saved)) and is_saved:
                callback._last_global_step_saved = -1
        return skip(trainer)
