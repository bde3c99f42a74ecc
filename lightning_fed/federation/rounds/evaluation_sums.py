"""Notices evaluation steps of clients' models that carry state, or add up values which the epoch's hook miscounts."""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from math import prod
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torchmetrics import Metric

from lightning_fed._lightning import LightningModule, is_overridden, rank_zero_warn
from lightning_fed.federation.clients.held_values import held_parts
from lightning_fed.federation.clients.values import copied, equal
from lightning_fed.federation.rounds.metric_states import counts_of, metric_state
from lightning_fed.module_state.shared_values import is_users

MAX_ENTRIES = 2**16  # of a compared buffer
COUNTING = re.compile(r"SumMetric|RunningSum|CatMetric|\w+(StatScores|ConfusionMatrix)")  # classes of torchmetrics
NUMBERS = int, float, np.int64, np.float32, np.float64
FIX = "Use self.log in the step, or evaluate='both' with plain attributes."


def watching_sums(module: LightningModule, evaluate: str, is_common: bool, step: Callable[[], Any]) -> Any:
    """Run one client's step, on data that all clients' models read if ``is_common``."""
    watches: list[tuple[Callable[[], dict[str, Any]], str]] = [
        (
            partial(metric_attributes, module),
            "All models share this attribute of a metric. If it accumulates, register it with add_state.",
        )
    ]
    if is_overridden(f"on_{'test' if module.trainer.testing else 'validation'}_epoch_end", module):
        effect = "If this buffer is a sum for the epoch's hook, it lacks their samples or counts them several times."
        watches.append((lambda: copied(buffers_of(module, evaluate)), f"{effect} {FIX}"))
        if evaluate == "clients" and is_common:
            effect = "The epoch's hook finds each sample there once per client, which only a mean or ratio cancels."
            watches.append((partial(totals_of, module), f"{effect} {FIX}"))
    if is_common:
        effect = "If later steps read it, as a recurrent state or a running mean, they do not find their own model's."
        watches.append((partial(carried_values, module), f"{effect} Use evaluate='consensus' then."))
    before, output, named = [read() for read, _ in watches], step(), set[str]()
    for old, (read, advice) in zip(before, watches):
        if old and (name := first_changed(old, read())) and name not in named:
            named.add(name)
            rank_zero_warn(f"With evaluate={evaluate!r}, the steps of clients' models change {name!r}. {advice}")
    return output


def totals_of(layer: nn.Module) -> dict[str, Any]:
    """Values that change when a step adds to a sum, a list or a metric that counts samples."""
    parts = [(".".join(map(str, keys)), part) for keys, part in held_parts(layer) if keys]
    if isinstance(hparams := vars(layer).get("_hparams"), dict):
        parts += [(f"hparams.{key}", part) for key, part in hparams.items()]
    totals = {name: total_of(part) for name, part in [*parts, *layer.named_modules()]}
    return {name: total for name, total in totals.items() if total is not None}


def total_of(value: Any) -> Any:
    if isinstance(value, Metric):
        is_counting = COUNTING.fullmatch(type(value).__name__) and getattr(value, "normalize", None) in (None, "none")
        return counts_of(value) if is_counting or is_users(type(value).__module__) else None
    if is_numeric_array(value):  # a sum has only zeros at first
        with suppress(RuntimeError):  # some dtypes lack `any`
            is_zero = prod(value.shape) <= MAX_ENTRIES and not value.any()
            return repr(value.item()) if not value.ndim else 0 if is_zero else None
    return len(value) if isinstance(value, (list, deque)) else value if type(value) in NUMBERS else None


def carried_values(module: LightningModule) -> dict[str, Any]:
    """Copies of the floats, and of the first entries of the tensors, in the attributes of the user's layers."""
    parts = ((".".join(map(str, keys)), part) for keys, part in held_parts(module))
    return {
        name: part.detach().flatten()[:MAX_ENTRIES].clone() if isinstance(part, Tensor) else part
        for name, part in parts
        if isinstance(part, float) or (isinstance(part, Tensor) and is_numeric_array(part))
    }


def metric_attributes(module: LightningModule) -> dict[str, Any]:
    """The same, for what the user's own metric classes keep besides their states."""
    return {
        f"{path}.{name}": total
        for path, metric in module.named_modules()
        if isinstance(metric, Metric) and is_users(type(metric).__module__)
        for name, total in totals_of(metric).items()
        if name.partition(".")[0] not in ("", *metric_state(metric), *metric._modules)
    }


def buffers_of(module: LightningModule, evaluate: str) -> dict[str, Tensor]:
    """Those of the user's layers. Personal models share the non-persistent ones, and see each sample once."""
    return {
        name: buffer
        for path, layer in module.named_modules()
        if is_users(type(layer).__module__) and not isinstance(layer, Metric)
        for name, buffer in layer.named_buffers(path, recurse=False)
        if is_numeric_array(buffer) and buffer.numel() <= MAX_ENTRIES
        if evaluate != "personal" or name.rpartition(".")[2] not in layer._non_persistent_buffers_set
    }


def is_numeric_array(value: Any) -> bool:
    if type(value) is Tensor:
        return value.layout == torch.strided and not (value.is_meta or value.is_nested or value.is_quantized)
    return isinstance(value, np.ndarray) and value.dtype.kind in "iuf"


def first_changed(before: dict[str, Any], after: dict[str, Any]) -> str | None:
    return next((name for name, old in before.items() if not equal(old, after.get(name))), None)
