"""Finds the torchmetrics objects that a checkpoint within an epoch holds, and copies their states."""

from __future__ import annotations

from typing import Any

from torch import Tensor, nn
from torchmetrics import Metric, MetricCollection

from lightning_fed.federation.clients.placement import moved
from lightning_fed.federation.clients.values import atoms_of, is_container
from lightning_fed.module_state.objects import parts_in, walk
from lightning_fed.module_state.snapshot import INTERNAL

HELD = "held in "  # precedes the keys of a metric that is no submodule
MAX_HELD = 64  # entries of a collection that is searched for metrics


def named_metrics(module: nn.Module) -> list[tuple[str, Metric]]:
    """The module's torchmetrics objects by name, also those in its short dictionaries and lists."""
    held = {key: value for key, value in vars(module).items() if key not in INTERNAL}
    parts = parts_in(held, lambda part: part is held or (is_container(part) and len(part) <= MAX_HELD), 4)
    roots = [(f"{HELD}{keys}", part) for keys, part in parts if isinstance(part, (Metric, MetricCollection))]
    nested = walk(roots, lambda path, part: ((f"{path}.{k}", x) for k, x in getattr(part, "_modules", {}).items()))
    named = [*module.named_modules(), *((name, part) for name, part in nested if has_only_tensors(part))]
    return [*{id(part): (name, part) for name, part in reversed(named) if isinstance(part, Metric)}.values()]


def has_only_tensors(part: Any) -> bool:
    return isinstance(part, Metric) and all(isinstance(each, Tensor) for each in atoms_of(part.metric_state))


def state_of(metric: Metric) -> dict[str, Any]:
    return {**metric._copy_state_dict(), "_update_count": metric._update_count}


def add_state(metric: Metric, state: dict[str, Any]) -> None:
    """Take what another object of the class has accumulated into account, before what this one has."""
    count = state["_update_count"]
    theirs = {name: moved(state[name], metric.device) for name in metric._defaults}
    if metric._update_count:
        metric._update_count += count
        metric._reduce_states(theirs)
    else:
        metric.__dict__.update(theirs, _update_count=count)
    metric._computed = None
