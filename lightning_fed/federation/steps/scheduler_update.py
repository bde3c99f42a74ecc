"""Steps the Trainer's schedulers before the clients' ``on_train_batch_end``, which is Lightning's order."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

import torch

from lightning_fed._lightning.patches import Patches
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

    def install(self, patches: Patches) -> None:
        self._update = self._loop.update_lr_schedulers
        patches.set(self._loop, "update_lr_schedulers", self._when_due)

    @property
    def is_pending(self) -> bool:
        """Whether the update of this joint step was made early, and has yet to take effect."""
        return self._final is not None

    def _applies(self) -> bool:
        """User code that steps a scheduler may change more than numbers in it and in the optimizer, so it waits."""
        local, module = self._local, self._local.module
        if not (local.sees_ends and module.automatic_optimization and module.trainer.lr_scheduler_configs):
            return False
        if local.federation.phases[local.federation.position.joint_batch.phase].after_mix:  # which has its own rates
            return False
        groups = (group for optimizer in module.trainer.optimizers for group in optimizer.param_groups)
        has_tensors = any(torch.is_tensor(group.get("lr")) for group in groups)
        return local.schedulers.are_of_torch() and not (has_tensors or is_in_use("lr_scheduler_step", module))

    @contextmanager
    def shown(self) -> Iterator[None]:
        """A context for a client's hooks."""
        before = self._snapshot() if self._applies() else None
        if before is not None and self._updated is None:
            self._update_early()
        if before is None or self._updated is None:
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
