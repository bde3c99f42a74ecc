"""Warns of schedules in the module's attributes that fall behind the Trainer's progress."""

from __future__ import annotations

import warnings
from collections.abc import Callable
from typing import Any

from lightning_fed._lightning.patches import Patches
from lightning_fed.federation.checks.step_reads import on_step_read
from lightning_fed.federation.plan.joint_batch import ClientBatch
from lightning_fed.federation.steps.module_hooks import ModuleHooks


class EndHookSchedules:
    """Watches what ``on_train_batch_end`` derives from ``global_step``, which also advances while a client is idle."""

    def __init__(self, hooks: ModuleHooks, patches: Patches) -> None:
        self._module, self._local, self._readers = hooks.module, hooks.local, dict[str, int]()
        self._first = hooks.module.trainer.fit_loop.total_batch_idx + 1
        self._last_calls: dict[int, int] = {}  # by client, the Trainer's batch
        self._last_reads: dict[int, int] = {}  # by client, `global_step` if its latest hook has read it
        self._writes: dict[str, tuple[int, float]] = {}  # by name, the latest batch and value
        self._of_data: set[str] = set()  # in which the clients of a step have differed
        patches.wrap(hooks, "call_end", self._call_end)
        on_step_read(hooks.module.trainer, self._note_read, patches)

    def _note_read(self, reader: str) -> None:
        self._readers[reader] = self._module.trainer.global_step

    def _compare_reads(self, part: ClientBatch) -> None:
        """Where not every minibatch has an optimizer step, a hook may detect one by a change of ``global_step``."""
        has_stepped = part.steps_optimizer if self._module.automatic_optimization else self._local.stepped
        before = self._last_reads.pop(part.client, None)  # an occasional read detects no step
        for reader, step in self._readers.items():
            if before not in (None, step) and not has_stepped:
                warnings.warn(
                    f"{reader} reads global_step, which has advanced while this client was idle. If the hook takes "
                    "that for an optimizer step, it counts one too many. Count in on_before_optimizer_step instead.",
                    stacklevel=1,
                )
            self._last_reads[part.client] = step

    def _floats(self) -> dict[str, float]:
        values = vars(self._module) | {name: place.stored for name, place in self._local.bank.own.places.items()}
        return {name: value for name, value in values.items() if isinstance(value, float)}

    def _call_end(self, call: Callable[..., None], outputs: Any, part: ClientBatch) -> None:
        now, before = self._module.trainer.fit_loop.total_batch_idx, self._floats()
        self._readers.clear()
        call(outputs, part)
        self._compare_reads(part)
        is_back = self._last_calls.get(part.client, -1) < now - 1
        self._last_calls[part.client] = now
        for name, value in self._floats().items() if self._readers else ():
            if value == before.get(name) or name in self._of_data:
                continue
            batch, latest = self._writes.get(name, (now, value))
            self._writes[name] = now, value
            if batch == now and value != latest:
                self._of_data.add(name)
            elif is_back and now > self._first:
                warnings.warn(
                    f"on_train_batch_end reads global_step and sets {name!r}, but an idle client skips that hook, so "
                    "its next step gets an old value. If that is a schedule, set it in on_train_batch_start.",
                    stacklevel=1,
                )
