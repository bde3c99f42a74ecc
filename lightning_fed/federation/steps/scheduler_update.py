"""Steps the Trainer's schedulers before the clients' ``on_train_batch_end``, which is Lightning's order."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial

from lightning_fed._lightning.patches import Patch, Patches
from lightning_fed.federation.rounds.ends import first_phase_after_mix
from lightning_fed.federation.steps.hooks_in_use import is_in_use
from lightning_fed.federation.steps.local_step import LocalStep

Restore = Callable[[], None]


class SchedulerUpdate:
    """Updates once, in the first client's turn. Until Lightning's own update is due, only these hooks see the result.

    Attributes:
        ends_early: tells whether the present client's changes must not reach the others.
    """

    def __init__(self, local: LocalStep) -> None:
        self._local, self._loop = local, local.module.trainer.fit_loop.epoch_loop
        self._updated: Restore | None = None
        self._final: Restore | None = None  # with what a client's hooks have changed
        self.ends_early: Callable[[], bool] = bool
        self._is_outdated: bool | None = None  # hooks see the earlier rate; None until they first do

    def install(self, patches: Patches) -> None:
        self._update_all, self._patches = self._loop.update_lr_schedulers, patches
        patches.set(self._loop, "update_lr_schedulers", self._when_due)

    def _update(self, interval: str, update_plateau_schedulers: bool) -> None:
        """As in Lightning, a scheduler finds what this step has logged in the Trainer's metrics."""
        logs, read = self._local.logs, set[str]()
        with Patch(logs, "read_by_schedulers", read):
            self._update_all(interval, update_plateau_schedulers)
        lacks_clients = self._local.federation.num_clients > 1 and (logs.is_in_turn or not logs.is_alone)
        for name in logs.step_names_in(read) if lacks_clients else ():
            warnings.warn(
                f"A scheduler reads {name!r} from the Trainer's metrics before all clients' values of this step are "
                "there. To get their mean, use ReduceLROnPlateau, or step the scheduler in on_train_epoch_end.",
                stacklevel=1,
            )

    @property
    def is_pending(self) -> bool:
        """Whether the update of this joint step was made early, and has yet to take effect."""
        return self._final is not None

    def _is_due(self) -> bool:
        """Whether Lightning may step a scheduler after this batch."""
        module, federation = self._local.module, self._local.federation
        if not module.automatic_optimization or federation.phases[federation.position.joint_batch.phase].after_mix:
            return False  # such a phase has its own rates
        intervals = {config.interval for config in module.trainer.lr_scheduler_configs}
        return "step" in intervals or bool(intervals and self._loop._num_ready_batches_reached())

    def is_postponed(self) -> bool:
        """Whether the epoch's update would be due, but for later steps: fine-tuning, or MoDeST's after a failure."""
        module, federation, part = self._local.module, self._local.federation, self._local.part
        if not (part and part.is_last and module.automatic_optimization and federation.phases[-1].after_mix):
            return False
        return (
            any(not config.reduce_on_plateau for config in module.trainer.lr_scheduler_configs)
            and federation.round + 1 == federation.epoch_start + federation.sampler.rounds_per_epoch
            and federation.position.joint_batch.phase + 1 == first_phase_after_mix(federation)
        )

    def _must_wait(self) -> bool:
        """User code that steps a scheduler may change more than numbers in it and in the optimizer."""
        return is_in_use("lr_scheduler_step", self._local.module) or not self._local.schedulers.are_of_torch()

    def shown(self) -> AbstractContextManager[None]:
        """A context for a client's hooks."""
        if not ((is_due := self._is_due()) or self.is_postponed()):
            return nullcontext()
        if is_due and not self._must_wait():
            return self._early()
        if self._is_outdated is None:
            from lightning_fed.step_watchers.rate_reads import watch_rate_reads

            self._is_outdated = False
            watch_rate_reads(self._local.module.trainer, partial(getattr, self, "_is_outdated"), self._patches)
        return Patch(self, "_is_outdated", True)

    @contextmanager
    def _early(self) -> Iterator[None]:
        before = self._snapshot()
        if self._updated is None:
            self._update_early()
        if self._updated is None:
            yield
            return
        self._updated()
        yield
        self._final = self._final if self.ends_early() else self._snapshot()
        before()

    def _update_early(self) -> None:
        progress = self._loop.scheduler_progress.total
        count = progress.completed
        with self._local.schedulers.unrecorded():
            self._update("step", False)
            if self._loop._num_ready_batches_reached():
                self._update("epoch", False)
        if progress.completed > count:
            self._updated = self._final = self._snapshot()

    def _when_due(self, interval: str, update_plateau_schedulers: bool) -> None:
        self._update(interval, update_plateau_schedulers) if self._final is None else self._final()

    def end_batch(self) -> None:
        self._updated = self._final = None

    def _snapshot(self) -> Restore:
        return partial(call_all, self._local.bank.training.entries.restorer(), self._local.schedulers.snapshot())


def call_all(*functions: Restore) -> None:
    for function in functions:
        function()
