"""Gives logs and torchmetrics objects what they had accumulated in an interrupted epoch."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch
from torch import nn
from torchmetrics import Metric

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.federation.checkpoints.saved_metrics import named_metrics
from lightning_fed.federation.clients.logs import ClientLogs, LogEntry
from lightning_fed.federation.clients.placement import moved
from lightning_fed.federation.clients.values import equal
from lightning_fed.federation.rounds.metric_states import counts_of, has_states

States = list[tuple[str, dict[str, Any]]]  # by the metric's name


def add_logs(logs: ClientLogs, values: dict[str, Any]) -> None:
    """Take what a rank had logged into account."""
    logs.resumed_step = {name: LogEntry.from_plain(plain) for name, plain in values["step"].items()}
    for name, plain in values["logs"].items():
        entry = LogEntry.from_plain(plain)
        if name in logs.entries:
            entry.merge(logs.entries[name])
        logs.entries[name] = entry


def add_states(module: nn.Module, states: States, is_late: bool) -> States:
    """Returns the states of metrics that do not exist yet. With ``is_late``, a step has run since the fit resumed."""
    metrics = dict(named_metrics(module))
    shared = shared_states(metrics.values())
    for name, state in states:
        if name in metrics and not has_states(metrics[name]):
            rank_zero_warn(f"The metric {name!r} lacks the steps before the checkpoint. Use add_state in it.")
        elif name in metrics and is_late and None in metrics[name]._reductions.values():  # which cannot be merged
            rank_zero_warn(f"The metric {name!r} lacks the steps before the checkpoint. Create it in __init__.")
        elif name in metrics:
            add_state(metrics[name], state)
    for (first, key), *others in shared:
        value = getattr(first, key)
        for metric, other in others:
            if equal(getattr(metric, other), value):
                setattr(metric, other, value)
    return [(name, state) for name, state in states if name not in metrics]


def shared_states(metrics: Iterable[Metric]) -> list[list[tuple[Metric, str]]]:
    """The places of each tensor that several states have in common, as in a ``MetricCollection``'s compute group."""
    places: dict[int, list[tuple[Metric, str]]] = {}
    for metric in metrics:
        for key, value in metric.metric_state.items():
            if torch.is_tensor(value):
                places.setdefault(id(value), []).append((metric, key))
    return [each for each in places.values() if len(each) > 1]


def add_state(metric: Metric, state: dict[str, Any]) -> None:
    """Take what another object of the class has accumulated into account, before what this one has."""
    count = state["_update_count"]
    theirs = {name: moved(state[name], metric.device) for name in metric._defaults}
    if metric._update_count:
        metric._update_count += count
        metric._reduce_states(theirs)
    else:
        metric.__dict__.update(theirs | {name: state.get(name, 0) for name in counts_of(metric)})
    metric._computed = None
