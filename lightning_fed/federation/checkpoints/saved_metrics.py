"""Finds the torchmetrics objects that a checkpoint within an epoch holds, and copies their states."""

from __future__ import annotations

from typing import Any

from torch import Tensor, nn
from torchmetrics import Metric, MetricCollection

from lightning_fed.federation.clients.held_values import held_parts
from lightning_fed.federation.clients.values import atoms_of
from lightning_fed.federation.rounds.metric_states import counts_of
from lightning_fed.module_state.objects import walk

HELD = "held in "  # precedes the keys of a metric that is no submodule


def named_metrics(module: nn.Module) -> list[tuple[str, Metric]]:
    """The module's torchmetrics objects by name, also those in its short collections and plain objects."""
    held = held_parts(module)
    roots = [(f"{HELD}{keys}", part) for keys, part in held if isinstance(part, (Metric, MetricCollection))]
    nested = walk(roots, lambda path, part: ((f"{path}.{k}", x) for k, x in getattr(part, "_modules", {}).items()))
    named = [*module.named_modules(), *((name, part) for name, part in nested if has_only_tensors(part))]
    return [*{id(part): (name, part) for name, part in reversed(named) if isinstance(part, Metric)}.values()]


def has_only_tensors(part: Any) -> bool:
    return isinstance(part, Metric) and all(isinstance(each, Tensor) for each in atoms_of(part.metric_state))


def state_of(metric: Metric) -> dict[str, Any]:
    return metric._copy_state_dict() | counts_of(metric)
