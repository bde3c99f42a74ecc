"""Warns if two callbacks share an attribute of the module, and their batch hooks cannot run in the listed order.

Hooks that run once per Trainer step precede those that run per client at the step's start, and follow them at its end.
"""

from __future__ import annotations

import warnings
from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from torch import Tensor

from lightning_fed._lightning import Callback, LightningModule
from lightning_fed._lightning.patches import Patches
from lightning_fed.module_state.watched_attributes import watch_attribute


class HookOrder:
    """Records which numbers the hooks read and assign, in the steps 0, 1, 2, 4, 8 and so on.

    Args:
        module: the user's.
        hook: the name of the hook.
        swapped: pairs of a callback whose hook runs once per Trainer step and one whose hook runs per client.
    """

    def __init__(self, module: LightningModule, hook: str, swapped: Sequence[tuple[Callback, Callback]]) -> None:
        self._module, self._hook, self._swapped = module, hook, swapped
        self._read, self._written = defaultdict[int, set[str]](set), defaultdict[int, set[str]](set)  # by callback's id

    def install(self, per_client: list[tuple[Callback, Callable[..., Any]]], patches: Patches) -> None:
        per_client[:] = [(callback, partial(self._run, callback, call)) for callback, call in per_client]
        for callback in {id(once): once for once, _ in self._swapped}.values():
            patches.hide_from_copies(callback)
            patches.wrap(callback, self._hook, partial(self._run, callback))

    def _numbers(self) -> dict[str, Any]:
        public = (each for each in vars(self._module).items() if each[0] != "training" and not each[0].startswith("_"))
        return {name: value for name, value in public if isinstance(value, (int, float, str, Tensor))}

    def _run(self, callback: Callback, call: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        step = self._module.trainer.fit_loop.total_batch_idx
        if not self._swapped or step & (step - 1):
            return call(*args, **kwargs)
        before, read = self._numbers(), self._read[id(callback)]
        with Patches() as patches:
            for name in before:
                watch_attribute(type(self._module), name, lambda _, name: read.add(name), patches)
            result = call(*args, **kwargs)
        self._written[id(callback)] |= {
            name for name, value in self._numbers().items() if value is not before.get(name)
        }
        self._compare()
        return result

    def _compare(self) -> None:
        for once, each in self._swapped:
            pairs = (id(once), id(each)), (id(each), id(once))
            if names := [name for a, b in pairs for name in self._written[a] & (self._read[b] | self._written[b])]:
                self._swapped = ()
                warnings.warn(
                    f"{type(once).__name__} and {type(each).__name__} both use {min(names)!r} in {self._hook}, but do "
                    "not run in their listed order, since only the second runs for each client. Set "
                    "`runs_per_client = True` on the first one's class.",
                    stacklevel=1,
                )
                return
