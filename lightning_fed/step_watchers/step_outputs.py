"""Notices a callback that reads a step's outputs once per Trainer step, and so gets only the last client's."""

from __future__ import annotations

from collections.abc import Callable, ItemsView, ValuesView
from typing import Any

from lightning_fed._lightning import Callback, rank_zero_warn
from lightning_fed._lightning.patches import Patches


class WatchedOutputs(dict[str, Any]):
    """Reports reading any entry but the loss, which is the mean over clients."""

    def __init__(self, outputs: dict[str, Any], report: Callable[[], None]) -> None:
        super().__init__(outputs)
        self._report = report

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, (dict(self.items()),)

    def __getitem__(self, key: str) -> Any:
        if key != "loss" and key in self:
            self._report()
        return super().__getitem__(key)

    def get(self, key: str, default: Any = None) -> Any:
        return self[key] if key in self else default  # noqa: SIM401

    def items(self) -> ItemsView[str, Any]:  # type: ignore[override]
        return ItemsView(self)

    def values(self) -> ValuesView[Any]:  # type: ignore[override]
        return ValuesView(self)


def watch_outputs(callback: Callback, patches: Patches) -> None:
    """Warn when its ``on_train_batch_end`` first reads more of ``outputs`` than the loss."""
    has_warned = False

    def report() -> None:
        nonlocal has_warned
        if not has_warned:
            has_warned = True
            rank_zero_warn(
                f"{type(callback).__name__}.on_train_batch_end runs once per Trainer step, so apart from the loss, its "
                "outputs are one client's. Set `runs_per_client = True` on its class to get every client's, or False "
                "if one is enough."
            )

    def call(hook: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if has_warned or len(args) < 3 or type(args[2]) is not dict or args[2].keys() <= {"loss"}:
            return hook(*args, **kwargs)
        outputs = WatchedOutputs(args[2], report)
        result = hook(*args[:2], outputs, *args[3:], **kwargs)
        args[2].update(dict.items(outputs))  # for later callbacks
        return result

    patches.hide_from_copies(callback)
    patches.wrap(callback, "on_train_batch_end", call)
