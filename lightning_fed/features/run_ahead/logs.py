"""Keeps what a step logs ahead of the Trainer until the Trainer reaches that step."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from numbers import Number
from typing import Any

import torch
from torch import Tensor
from torchmetrics import Metric

from lightning_fed.federation.clients.logs import ClientLogs


@contextmanager
def recording(logs: ClientLogs) -> Iterator[list[dict[str, Any]]]:
    """Inside, the calls of ``self.log`` are only listed, as plain values for ``logs.replay``."""
    calls: list[dict[str, Any]] = []

    def record(name: str, value: Any, *flags: Any, reduce_fx: Any = "mean", **call: Any) -> None:
        call.update(zip(("prog_bar", "logger", "on_step", "on_epoch")[: len(flags)], flags, strict=True))
        call |= {"name": name, "reduce_fx": getattr(reduce_fx, "__name__", reduce_fx)}
        if isinstance(value, Metric):
            call["metric"], value = logs._attribute_of(value), value._forward_cache
        elif not isinstance(value, (Number, Tensor)):
            raise TypeError(name)
        elif call.get("on_epoch") and call["reduce_fx"].lower() in ("mean", "avg"):
            call["batch_size"] = float(logs._weight(call.get("batch_size")))
        value = None if value is None else torch.as_tensor(value).detach().clone()
        calls.append({**call, "value": value, "sync_dist_group": None})

    caught, logs._caught = logs._caught, record
    try:
        yield calls
    finally:
        logs._caught = caught
