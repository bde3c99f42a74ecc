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
PERSISTENT, LASTING, EMPTY = "persistent metrics", "lasting metrics", "empty metrics"
MAX_ELEMENTS = 2**16  # of a state; larger ones, and lists, mostly wait for a reset at the start of the next loop


def saved_after_epoch(module: Any, awaits_hook: bool) -> dict[str, Any]:
    """What a rank saves at the end of an epoch; with ``awaits_hook``, the module may yet reset its metrics."""
    logged = logged_metrics(module)
    empty = [name for name, metric in named_metrics(module) if id(metric) in logged or not metric._update_count]
    saved: dict[str, Any] = {
        EMPTY: empty,
        LASTING: {} if awaits_hook else lasting_states(module, {}),
        PERSISTENT: persistent_states(module) if module.trainer.world_size > 1 else {},  # the `state_dict` has rank 0's
    }
    return {key: entries for key, entries in saved.items() if entries}


def added_by_validation(module: Any, before: States) -> States:
    """What a checkpoint within a validation keeps of it. A resumed fit does not repeat that validation."""
    is_final = module._current_fx_name == "on_validation_end" and not is_in_use("on_validation_end", module)
    return (lasting_states(module, before) if is_final else {}) | persistent_states(module)


def persistent_states(module: nn.Module) -> States:
    return {name: state_of(metric) for name, metric in named_metrics(module) if is_persistent(metric)}


def lasting_states(module: Any, before: States) -> States:
    """Of the small metrics with more updates than ``before``, unless Lightning is about to reset them."""
    logged, counts = logged_metrics(module), {name: state["_update_count"] for name, state in before.items()}
    updated = ((name, metric) for name, metric in named_metrics(module) if metric._update_count > counts.get(name, 0))
    return {name: state_of(metric) for name, metric in updated if id(metric) not in logged and is_small(metric)}


def logged_metrics(module: Any) -> set[int]:
    """The ids of those that the current loop has logged as objects."""
    loop = module.trainer.fit_loop.epoch_loop
    results = (loop.val_loop if module.trainer.validating else loop)._results.result_metrics
    return {id(part) for each in results if isinstance(each.value, Metric) for part in each.value.modules()}


def is_small(metric: Metric) -> bool:
    states = metric.metric_state.values()
    return has_states(metric) and all(isinstance(each, Tensor) and each.numel() <= MAX_ELEMENTS for each in states)


def is_persistent(metric: Metric) -> bool:
    return any(metric._persistent.values())


def restore_lasting(module: nn.Module, of_ranks: list[dict[str, Any]]) -> None:
    """Replace what the sanity check or an earlier fit has left in the metrics that some saved ranks describe.

    Those of a checkpoint within an epoch get their states later, from :meth:`RunningValues.take`.
    """
    described = {name for saved in of_ranks for key in (EMPTY, LASTING, "metrics") for name in saved.get(key, ())}
    for name, metric in named_metrics(module):
        if name in described and metric._update_count and has_states(metric):
            if not is_persistent(metric):  # else it has just been loaded
                metric.reset()
            metric._update_count = 0
    add_states(module, [each for saved in of_ranks for each in saved.get(LASTING, {}).items()], is_late=False)


@contextmanager
def keeping_persistent(module: nn.Module) -> Iterator[None]:
    """Undo the updates of persistent metrics."""
    snapshot = Snapshot()
    for metric in filter(is_persistent, dict(named_metrics(module)).values()):
        snapshot.add(metric)
    yield
    snapshot.restore()
