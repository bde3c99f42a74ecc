"""Lets all sites save together although, under manual optimization, each counts its own ``global_step``."""

from __future__ import annotations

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

    def setup(self, trainer: Trainer, patches: Patches) -> None:
        if trainer.state.fn == TrainerFn.FITTING and not self.federation.ranks.is_elastic:
            for callback in saving_callbacks(trainer):
                patches.wrap(callback, "_should_skip_saving_checkpoint", partial(self._should_skip, callback))

    def _should_skip(self, callback: ModelCheckpoint, skip: Callable[[Trainer], bool], trainer: Trainer) -> bool:
        """Sites do not wait for each other at the end of a batch."""
        module = trainer.lightning_module
        if not (module.automatic_optimization or module._current_fx_name == "on_train_batch_end"):
            is_saved = callback._last_global_step_saved == trainer.global_step
            if not all(self.federation.ranks.gather_plain(is_saved)) and is_saved:
                callback._last_global_step_saved = -1
        return skip(trainer)
