"""Validates as often as ``val_check_interval`` asks, in epochs of any length and after resuming."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from math import inf
from typing import Any

from lightning_fed._lightning import MisconfigurationException, rank_zero_warn
from lightning_fed._lightning.patches import Patches
from lightning_fed.federation.federation import Federation


class ValidationTimes:
    """Sets the Trainer's ``val_check_batch``, which Lightning derives once from the length of the loader.

    Attributes:
        was_stopped: the resumed checkpoint is from a fit that has ended, and so has validated after its last step.
        has_validated: that validation counts, and is not repeated.
    """

    def __init__(self, federation: Federation, trainer: Any, length: Callable[[], float], patches: Patches) -> None:
        self._federation, self._trainer, self._loop = federation, trainer, trainer.fit_loop.epoch_loop
        self._interval: int | float | None = None  # None if Lightning's own value is right
        self._assigned: int | None = None
        self._length = length
        self.was_stopped = self.has_validated = False
        patches.wrap(trainer.fit_loop, "setup_data", self._setup_data)
        patches.wrap(self._loop, "_should_check_val_fx", self._is_due)
        patches.wrap(self._loop, "advance", self._advance)

    def _setup_data(self, setup_data: Callable[[], None]) -> None:
        trainer, loader = self._trainer, self._trainer.fit_loop._combined_loader

        def hide_interval(method: Callable[[], None]) -> None:  # Lightning would reject it for the joint steps
            patches.set(trainer, "val_check_interval", 1.0)
            method()

        with Patches() as patches:
            patches.wrap(trainer.fit_loop, "_load_combined_loader_states", hide_interval)  # after the user's hook
            setup_data()
        if trainer.fit_loop._combined_loader is loader:
            self._forget_length(loader)
            return
        interval: Any = getattr(trainer, "val_check_interval", None)  # Lightning does not set it for a time interval
        self._interval = None
        if isinstance(interval, int) and trainer.check_val_every_n_epoch is None:
            trainer.val_check_batch = interval
            self._warn_if_never_due(interval)
        elif isinstance(interval, int) or (interval is not None and interval < 1):
            self._count_within_epochs(interval)

    def _forget_length(self, combined: Any) -> None:
        """If epochs no longer have the length of the first one, whose cohorts were full."""
        trainer, sampler = self._trainer, vars(self._federation).get("sampler")
        if sampler is None or trainer.num_training_batches != sampler.max_steps_per_epoch:
            return
        try:
            len(sampler)
        except TypeError:
            is_per_epoch = self._interval is None and isinstance(getattr(trainer, "val_check_interval", None), float)
            if is_per_epoch and trainer.val_check_batch == trainer.num_training_batches:
                trainer.val_check_batch = inf
            trainer.fit_loop.max_batches = combined.limits = inf

    def _warn_if_never_due(self, interval: int) -> None:
        steps = (self._trainer.max_epochs or -1) * self._federation.sampler.max_steps_per_epoch
        if 0 < steps < interval and self._trainer.enable_validation:
            rank_zero_warn(
                f"val_check_interval={interval} exceeds the {steps} Trainer steps of this fit, in which clients step "
                "together, so it never validates. Lower it, or set check_val_every_n_epoch=1."
            )

    def _count_within_epochs(self, interval: float) -> None:
        self._interval, most = interval, self._federation.sampler.max_steps_per_epoch
        self._assign(most)
        if interval > most and self._trainer.enable_validation:
            rank_zero_warn(
                f"val_check_interval={interval} exceeds the {most} Trainer steps of an epoch, in which clients step "
                "together, so validation runs at the end of the epoch. To count steps across epochs, set "
                "check_val_every_n_epoch=None."
            )

    def _assign(self, length: float) -> None:
        interval, length = (
            self._interval or 0,
            self._federation.sampler.max_steps_per_epoch if length == inf else length,
        )
        every = min(interval, length) if isinstance(interval, int) else interval * length
        self._trainer.val_check_batch = self._assigned = max(1, int(every))

    def _is_due(self, is_due: Callable[[Any], bool], data_fetcher: Any) -> bool:
        trainer = self._trainer
        is_ours = self._interval is not None and trainer.val_check_batch == self._assigned  # else user code has set it
        if is_ours and trainer.num_training_batches == inf:
            self._assign(self._length())
        return is_due(data_fetcher)

    def _advance(self, advance: Callable[[Any], None], data_fetcher: Any) -> None:
        """A checkpoint after a batch precedes its validation and plateau schedulers, which Lightning skips."""
        loop = self._loop
        is_within_epoch = loop.restarted_on_train_batch_end and loop.batch_idx >= 0 and not self.has_validated
        if is_within_epoch and loop._should_check_val_fx(data_fetcher):
            loop._batches_that_stepped -= not loop._should_accumulate()  # counted again after the validation
            loop.val_loop.restarting = False
            if self.was_stopped:  # the module has loaded the teachers and statistics of the fit's end
                self._federation.consensus.invalidate()
            return
        if is_within_epoch:
            with suppress(MisconfigurationException):  # a checkpoint of an earlier release may lack the metric
                loop.update_lr_schedulers("step", update_plateau_schedulers=True)
        advance(data_fetcher)
