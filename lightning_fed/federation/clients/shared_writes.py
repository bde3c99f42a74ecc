"""Warns about state that steps change and clients cannot own: globals, closures, class attributes and iterators."""

from __future__ import annotations

from collections import Counter
from collections.abc import Container
from contextlib import suppress
from typing import Any

from torch import nn

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.module_state.shared_values import ATTACHED, Name, outside_values

STEPS, CHANGES = 3, 2  # the first step may only create a value, and a cache changes once


class SharedWrites:
    """Compares such values before and after the clients' turns of the first joint steps."""

    def __init__(self, module: nn.Module, num_clients: int, own: Container[int]) -> None:
        self._module, self._own, self._steps_left = module, own, STEPS if num_clients > 1 else 0
        self._before: dict[Name, Any] | None = None
        self._changes: Counter[Name] = Counter()

    def begin_step(self) -> None:
        if self._steps_left and self._before is None:
            self._before = self._values()

    def end_step(self) -> None:
        if self._before is None:
            return
        before, self._before, self._steps_left = self._before, None, self._steps_left - 1
        now = {name: value for name, value in self._values().items() if name in before or name[0] == ATTACHED}
        for name in (name for name, value in now.items() if before.get(name) != value):
            is_iterator = isinstance(before.get(name), list)  # a short cycle shows progress only in its first pass
            self._changes[name] += CHANGES if is_iterator else 1
        if names := [" ".join(name) for name, count in self._changes.items() if count >= CHANGES]:
            self._steps_left = 0
            rank_zero_warn(
                f"Training steps change {', '.join(names[:3])}, which the clients of a process share. If training "
                "reads such a value, clients affect each other. Keep it in an attribute of the module, which is per "
                "client unless it is a callback; instead of an iterator, keep a position, and instead of a "
                "distribution its tensors. IsolationCheck tests whether it matters."
            )

    def _values(self) -> dict[Name, Any]:
        with suppress(Exception):  # any object may be reached, such as a proxy that raises when it is inspected
            return outside_values(self._module, self._own)
        return {}
