"""Keeps torchmetrics objects from counting an extra pass, which is faster than to undo what they have counted."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
from torch.utils._pytree import tree_leaves
from torchmetrics import Metric

from lightning_fed._lightning.patches import Patches
from lightning_fed.module_state.snapshot import Snapshot


class FrozenMetrics(Patches):
    """Inside, updates are skipped, and calling a metric returns the batch value without changing its state.

    A step that resets a metric, or updates an empty one, may compute it next. From then on all metrics work as usual,
    and are restored at the end.

    Args:
        metrics: with their inner ones.
        reuses: for each, whether it may return its last batch value again if it is not differentiable.
        thaws: False skips all updates, and lets ``reset`` act on the frozen state.
    """

    def __init__(self, metrics: Sequence[Metric], reuses: Sequence[bool], thaws: bool) -> None:
        super().__init__()
        self._metrics, self._reuses, self._thaws, self._is_frozen = metrics, reuses, thaws, True

    def __enter__(self) -> FrozenMetrics:
        for metric, reuse in zip(self._metrics, self._reuses):
            self.wrap(metric, "forward", partial(self._forward, metric, reuse))
            self.wrap(metric, "update", partial(self._update, metric))
            if self._thaws:
                self.wrap(metric, "reset", self._thaw)
        return self

    def _update(self, metric: Metric, update: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
        may_write = self._thaws and not torch._C._are_functorch_transforms_active()
        if not self._is_frozen or (may_write and not metric._update_count):
            self._thaw(update, *args, **kwargs)

    def _forward(self, metric: Metric, reuse: bool, forward: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if not self._is_frozen:
            return forward(*args, **kwargs)
        last = metric._forward_cache
        is_reusable = reuse and metric.is_differentiable is False and last is not None
        if is_reusable and not any(getattr(value, "requires_grad", False) for value in tree_leaves(last)):
            return last
        state, self._is_frozen = Snapshot(), False
        state.add(metric)
        try:
            return forward(*args, **kwargs)
        finally:
            self._is_frozen = True
            state.restore()

    def _thaw(self, method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if self._is_frozen:
            state, self._is_frozen = Snapshot(), False
            state.add(tuple(self._metrics))
            self.callback(state.restore)
        return method(*args, **kwargs)
