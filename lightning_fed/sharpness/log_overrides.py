"""Decides whether a second pass runs a module's own ``log`` method.

It must if that method keeps values in the module, which the step may read. One that only passes them on must not see
the perturbed ones.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any

from lightning_fed._lightning import LightningModule
from lightning_fed._lightning.direct_logs import LoggingBy, overrides_log
from lightning_fed._lightning.patches import Patch
from lightning_fed.module_state.checksums import mark
from lightning_fed.module_state.snapshot import Snapshot, tensors_in
from lightning_fed.second_pass import ignore_log, unlogged

WATCHED_STEPS = 4


class LogOverride:
    """Watches the calls of the first passes of a few steps."""

    def __init__(self, module: LightningModule) -> None:
        self._module, self._keeps_state = module, False
        self._steps_left = WATCHED_STEPS if overrides_log(module) and not module._compiler_ctx else 0

    def first_pass(self) -> AbstractContextManager[None]:
        if self._keeps_state or not self._steps_left:
            return nullcontext()
        self._steps_left -= 1
        return Patch(self._module, "log", partial(self._watch, self._module.log))

    def second_pass(self, part: LightningModule) -> AbstractContextManager[None]:
        """Inside, the module or a module within it logs nothing."""
        is_repeated = self._keeps_state and part is self._module
        return LoggingBy(part, ignore_log, runs_override=True) if is_repeated else unlogged(part)

    def _watch(self, log: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        module, before = self._module, Snapshot(copies=False)
        before.add(module)
        marks, of_metrics = [*map(mark, tensors := tensors_in(module))], module._metric_attributes
        result = log(*args, **kwargs)
        if module._metric_attributes is of_metrics:  # else Lightning's own method has changed the module
            self._keeps_state |= not before.is_current() or marks != [*map(mark, tensors)]
        return result
