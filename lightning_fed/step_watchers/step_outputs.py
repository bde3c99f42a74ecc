"""Notices a callback that reads a step's outputs once per Trainer step, and so gets the last client's or a mean."""

from __future__ import annotations

import warnings
from collections.abc import Callable, ItemsView, ValuesView
from typing import Any

from lightning_fed._lightning import Callback
from lightning_fed._lightning.patches import Patches

OF_LOSS = "its losses cover unequal numbers of clients, and their mean differs from the mean over all minibatches"
OF_OTHERS = "apart from the loss, its outputs are one client's"


class WatchedOutputs(dict[str, Any]):
    """Reports the key of each entry that is read."""

    report: Callable[[str], None] | None = None  # no argument, since libraries rebuild a dictionary through its type

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, (dict(self.items()),)

    def __getitem__(self, key: str) -> Any:
        if key in self and self.report is not None:
            self.report(key)
        return super().__getitem__(key)

    def get(self, key: str, default: Any = None) -> Any:
        return self[key] if key in self else default

    def items(self) -> ItemsView[str, Any]:  # type: ignore[override]
        return ItemsView(self)

    def values(self) -> ValuesView[Any]:  # type: ignore[override]
        return ValuesView(self)


def watch_outputs(callback: Callback, federation: Any, sums: bool, is_exact: bool, patches: Patches) -> None:
    """Warn when its ``on_train_batch_end`` first reads an entry of ``outputs`` that misrepresents the clients.

    Args:
        callback: the user's.
        federation: whose fit.
        sums: the callback has a hook for the end of an epoch, where it may report a mean.
        is_exact: it may test ``type(outputs)``, so it gets the original, and is taken to read every entry.
        patches: that last until the fit ends.
    """
    has_warned, counts, has_peers = False, set[int](), len(federation.exchange.clients) > 1

    def is_misleading(key: str) -> bool:
        return not has_warned and (sums and len(counts) > 1 if key == "loss" else has_peers)

    def report(key: str) -> None:
        nonlocal has_warned
        if is_misleading(key):
            has_warned = True
            warnings.warn(
                f"{type(callback).__name__}.on_train_batch_end runs once per Trainer step, so "
                f"{OF_LOSS if key == 'loss' else OF_OTHERS}. Set `runs_per_client = True` on its class to get every "
                "client's, or False if that is enough.",
                stacklevel=1,
            )

    def call(hook: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        counts.add(len(federation.position.joint_batch.parts))
        if len(args) < 3 or type(args[2]) is not dict or not any(map(is_misleading, args[2])):
            return hook(*args, **kwargs)
        if is_exact:
            report(next(filter(is_misleading, args[2])))
            return hook(*args, **kwargs)
        outputs = WatchedOutputs(args[2])
        outputs.report = report
        result = hook(*args[:2], outputs, *args[3:], **kwargs)
        args[2].update(dict.items(outputs))  # for later callbacks
        return result

    patches.hide_from_copies(callback)
    patches.wrap(callback, "on_train_batch_end", call)
