"""Warnings for torchmetrics objects whose value does not cover the data of the whole federation."""

from __future__ import annotations

import re
import warnings
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any

import torch
from torch import Tensor
from torchmetrics import Metric, classification
from torchmetrics.aggregation import BaseAggregator

from lightning_fed._lightning.patches import Patch

ALWAYS_MEANS = (
    BaseAggregator,
    classification.BinaryAccuracy,
    classification.BinaryHammingDistance,
    classification.MultilabelAccuracy,
    classification.MultilabelHammingDistance,
)
NO_MEANS = re.compile(r"(?<![a-z])(auroc|auprc|auc|f1|mcc|rmse|r2)(?![a-z0-9])", re.IGNORECASE)
POOL = "To pool it, give the module a torchmetrics object whose states are sums, such as BinaryAUROC(thresholds=200)."


def watch_compute(notice: Callable[[Metric], None], *, with_empty: bool = False) -> Patch:
    """Inside, ``notice`` is called before a metric computes the value of all its updates, and not that of one step."""
    sync = Metric.sync

    def watched(self: Metric, *args: Any, **kwargs: Any) -> None:
        is_whole = kwargs.get("should_sync", True) if self.sync_on_compute else self._should_unsync
        if is_whole and (with_empty or self.update_called) and self._defaults:
            notice(self)
        sync(self, *args, **kwargs)

    return Patch(Metric, "sync", watched)


class SiteMeanWarning:
    """Warns once if the mean of the sites' values of a metric is not its value on the pooled data."""

    def __init__(self, applies: bool) -> None:
        self._is_due = applies
        self._checked: set[int] = set()

    def check_metric(self, metric: Metric) -> None:
        """A torchmetrics object that cannot be pooled is about to be computed."""
        if self._is_due and id(metric) not in self._checked:
            self._checked.add(id(metric))
            if needs_pooling(metric):
                name, is_curve = type(metric).__name__, getattr(metric, "thresholds", 0) is None
                fix = f"Use its binned form, {name}(thresholds=200), which is pooled." if is_curve else POOL
                self.warn(name, fix + " Remove sync_on_compute=False." * (not metric.sync_on_compute))

    def check_names(self, names: Iterable[str]) -> None:
        """Hooks have logged numbers, of which only the names tell what they are."""
        if name := next(filter(NO_MEANS.search, names), None):
            self.warn(repr(name), POOL)

    def warn(self, what: str, fix: str) -> None:
        if self._is_due:
            self._is_due = False
            warnings.warn(
                f"Each site computes {what} on its own data, and the logged value is the mean over sites, which "
                f"differs from the value on the pooled data. {fix} Each site's own value is <name>/site_<k>.",
                stacklevel=1,
            )


def needs_pooling(metric: Metric) -> bool:
    """Whether the metric is a score that is no mean over samples; curves and confusion matrices are not averaged."""
    if isinstance(metric, ALWAYS_MEANS):
        return False
    if isinstance(metric, classification.MulticlassStatScores):
        is_recall = isinstance(metric, (classification.MulticlassAccuracy, classification.MulticlassRecall))
        if metric.average == "micro" or (metric.average == "weighted" and is_recall):
            return False
    value = None
    with suppress(Exception), warnings.catch_warnings():  # the caller's own `compute` reports them
        warnings.simplefilter("ignore")
        value = type(metric).compute(metric)  # of this rank's state, without synchronizing or caching
    if not isinstance(value, Tensor):
        return isinstance(value, dict)
    states = [getattr(metric, name) for name in metric._defaults]
    if value.numel() == 1 and len(states) == 2 and all(isinstance(s, Tensor) and s.numel() == 1 for s in states):
        one, other, result = (each.double().reshape(()) for each in (*states, value))
        return not torch.isclose(torch.stack([one / other, other / one]), result, rtol=1e-2, equal_nan=True).any()
    return value.is_floating_point() and value.dim() <= 1
