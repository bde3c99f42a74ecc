"""Warns where a program depends on an epoch's length, which is unknown while the ranks of its rounds may be lost."""

from __future__ import annotations

import warnings
from collections.abc import Callable
from math import inf
from typing import Any

from torch.compiler import is_compiling

from lightning_fed._lightning import rank_zero_warn
from lightning_fed._lightning.patches import Patches
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.trainer.epoch_length import EpochLength


class UnknownEpochLength(EpochLength):
    """If epochs differ in length, the longest possible one stands for all."""

    def __init__(self, federation: Federation, trainer: Any, patches: Patches) -> None:
        super().__init__(federation, trainer, patches)
        patches.wrap(trainer.fit_loop.epoch_loop, "_should_check_val_fx", self._is_validation_due)

    def shown(self, steps: float) -> float:
        length = super().shown(steps)
        if steps == inf != length and not is_compiling() and self._trainer.strategy.fit.is_within_joint_step:
            warnings.warn(
                "With on_peer_loss='drop', an epoch's length is not known in advance, so a step or its hook reads that "
                "of the longest possible epoch. For epochs of one length, set local_steps.",
                stacklevel=1,
            )
        return length

    def _is_validation_due(self, is_due: Callable[[Any], bool], data_fetcher: Any) -> bool:
        interval = getattr(self._trainer, "val_check_interval", None)  # Lightning does not set it for a time interval
        if isinstance(interval, float) and interval < 1 and self._trainer.num_training_batches == inf:
            rank_zero_warn(
                "With on_peer_loss='drop', a fractional val_check_interval refers to the longest possible epoch, so "
                "shorter ones validate less often. Pass a number of steps."
            )
        return is_due(data_fetcher)
