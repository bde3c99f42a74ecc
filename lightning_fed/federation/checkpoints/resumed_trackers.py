"""A new ``MetricTracker`` has no epochs yet, into which a checkpoint's metric states could be loaded."""

from __future__ import annotations

import re
from collections.abc import Iterable
from itertools import product

from torch import nn
from torchmetrics import MetricTracker


def extend_trackers(module: nn.Module, names: Iterable[str]) -> None:
    """Give each ``MetricTracker`` the epochs of these saved metrics. Else its first epoch would be the current one."""
    trackers = {path: part for path, part in module.named_modules() if isinstance(part, MetricTracker)}
    for name, (path, tracker) in product(names, trackers.items()):
        while (found := re.match(rf"{re.escape(path)}\.(\d+)", name)) and len(tracker) <= int(found[1]):
            tracker.increment()
