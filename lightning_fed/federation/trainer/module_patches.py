"""Keeps the methods that the engine replaces on a module out of its copies and pickles, and restores them."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from lightning_fed._lightning import LightningModule
from lightning_fed.federation.steps.module_hooks import HOOKS

EPOCH_ENDS = ("on_train_epoch_end", "on_validation_epoch_end", "on_test_epoch_end")
PATCHED = (*HOOKS, "_on_before_batch_transfer", "log", "__getstate__", *EPOCH_ENDS)


@contextmanager
def patchable(module: LightningModule) -> Iterator[None]:
    """Inside, the engine may replace the ``PATCHED`` methods; ``torch.save`` and ``deepcopy`` get the originals."""
    originals = {name: value for name, value in vars(module).items() if name in PATCHED}

    def unpatch(attributes: dict[str, Any]) -> dict[str, Any]:
        for name in PATCHED:
            if name in attributes and name in originals:
                attributes[name] = originals[name]
            else:
                attributes.pop(name, None)
        return attributes

    def getstate() -> Any:
        state = type(module).__getstate__(module)
        return unpatch({**state}) if isinstance(state, dict) else state

    vars(module)["__getstate__"] = getstate
    try:
        yield
    finally:
        unpatch(vars(module))
