"""Torchmetrics objects that go on accumulating after an epoch or a validation, such as a best score."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from torch import Tensor, nn
from torchmetrics import Metric

from lightning_fed.federation.checkpoints.resumed_metrics import add_states
from lightning_fed.federation.checkpoints.saved_metrics import named_metrics, state_of
from lightning_fed.federation.rounds.metric_states import has_states
from lightning_fed.federation.steps.hooks_in_use import is_in_use
from lightning_fed.module_state.snapshot import Snapshot

States = dict[str, dict[str, Any]]  # by the metric's name
PERSISTENT, LASTING = "persistent metrics", "lasting metrics"
MAX_ELEMENTS = 2**16  # of a state; larger ones, and lists, mostly wait for a reset at the start of the next loop


def saved_after_epoch(module: Any, awaits_hook: bool) -> dict[str, States]:
    """What a rank saves at the end of an epoch; with ``awaits_hook``, the module may yet reset its metrics."""
    saved = {
        LASTING: {} if awaits_hook else lasting_states(module, {}),
        PERSISTENT: persistent_states(module) if module.trainer.world_size > 1 else {},  # the `state_dict` has rank 0's
    }
    return {key: states for key, states in saved.items() if states}


def added_by_validation(module: Any, before: States) -> States:
    """What a checkpoint within a validation keeps of it. A resumed fit does not repeat that validation."""
    is_final = module._current_fx_name == "on_validation_end" and not is_in_use("on_validation_end", module)
    return (lasting_states(module, before) if is_final else {}) | persistent_states(module)


def persistent_states(module: nn.Module) -> States:
    return {name: state_of(metric) for name, metric in named_metrics(module) if any(metric._persistent.values())}


def lasting_states(module: Any, before: States) -> States:
    """Of the metrics with more updates than ``before``, unless Lightning is about to reset them."""
    loop = module.trainer.fit_loop.epoch_loop
    results = (loop.val_loop if module.trainer.validating else loop)._results.result_metrics
    logged = {id(part) for each in results if isinstance(each.value, Metric) for part in each.value.modules()}
    return {
        name: state_of(metric)
        for name, metric in named_metrics(module)
        if metric._update_count > before.get(name, {}).get("_update_count", 0)
        and id(metric) not in logged
        and is_small(metric)
    }


def is_small(metric: Metric) -> bool:
    states = metric.metric_state.values()
    return has_states(metric) and all(isinstance(each, Tensor) and each.numel() <= MAX_ELEMENTS for each in states)


def restore_lasting(module: nn.Module, of_ranks: list[States]) -> None:
    """Replace the metrics' states with those of the saved ranks whose place this one takes."""
    for name, metric in named_metrics(module):
        if any(name in states for states in of_ranks):
            metric._update_count = 0  # the same module may have run the earlier fit
    add_states(module, [each for states in of_ranks for each in states.items()], is_late=False)


@contextmanager
def keeping_metrics(module: nn.Module) -> Iterator[None]:
    """Undo the updates of metrics that a checkpoint can hold. Others may need theirs, as an FID its real images."""
    kept = []
    for _, metric in named_metrics(module):
        if is_small(metric) or any(metric._persistent.values()):
            kept.append((metric, metric._update_count, snapshot := Snapshot()))
            snapshot.add(metric)
    yield
    for metric, count, snapshot in kept:
        if metric._update_count > count or any(metric._persistent.values()):
            snapshot.restore()
