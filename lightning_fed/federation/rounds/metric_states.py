"""Gives each evaluated client its own state in the module's torchmetrics objects."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import torch
from torch import nn
from torchmetrics import Metric

from lightning_fed._lightning.patches import Patch
from lightning_fed.federation.clients.logs import ClientLogs

COUNTS = "_update_count", "_num_vals_seen"  # of updates; the latter is the position in the window of `Running`


class MetricStates:
    """The clients' metric states during one evaluation.

    Args:
        module: the user's module.
        pools: the metrics also accumulate over all clients, for hooks that call ``compute`` themselves.
    """

    def __init__(self, module: nn.Module, pools: bool) -> None:
        self._module, self.pools = module, pools
        self._logged: set[str | None] = set()
        self._states: dict[int, dict[int, tuple[Metric, dict[str, Any]]]] = defaultdict(dict)  # by client and id

    @property
    def _all(self) -> dict[str, Metric]:
        """Hooks and steps may create or replace some, as ``MetricTracker.increment`` does."""
        return {name: part for name, part in self._module.named_modules() if isinstance(part, Metric)}

    @property
    def _stateful(self) -> Iterator[Metric]:
        return filter(has_states, self._all.values())

    @contextmanager
    def of_client(self, client: int, logs: ClientLogs) -> Iterator[None]:
        """Inside, the metrics have the state of this client, which logs into ``logs``."""
        updates: list[Callable[[], None]] = []
        with self.swapped(client) as metrics, ExitStack() as recorders:
            for metric in metrics if self.pools else ():
                recorders.enter_context(recorded(metric, updates))
            yield
        for update in updates:
            update()
        if self.pools:
            self.reset_later(logs)

    def reset_later(self, logs: ClientLogs) -> None:
        """Let :meth:`reset_logged` include the metrics in these logs."""
        self._logged |= {entry.metric_attribute for entry in logs.entries.values()}

    @contextmanager
    def swapped(self, client: int) -> Iterator[list[Metric]]:
        """Inside, the metrics have the state of this client, and their updates are not pooled."""
        own, shared = self._states[client], {id(each): (each, metric_state(each)) for each in self._stateful}
        for key, (metric, _) in shared.items():
            vars(metric).update(own[key][1] if key in own else fresh_state(metric))
        try:
            yield [metric for metric, _ in shared.values()]
        finally:
            for new in (each for each in self._stateful if id(each) not in shared):
                shared[id(new)] = new, new._copy_state_dict() if self.pools else fresh_state(new)
            for key, (metric, state) in shared.items():
                own[key] = metric, metric_state(metric)
                vars(metric).update(state)

    def may_read_model(self) -> bool:
        """False if the metrics hold neither a network nor user code, so that no model has to be bound for them."""
        parts = [part for metric in self._all.values() for part in metric.modules()]
        return not all(type(part).__module__.startswith("torchmetrics.") for part in parts)

    @contextmanager
    def only_samples(self) -> Iterator[None]:
        """Inside, metrics that keep their samples in lists are updated, and the updates of all others are discarded."""
        sums = [each for each in self._all.values() if not any(isinstance(v, list) for v in each._defaults.values())]
        states = [*map(metric_state, sums)]
        for metric in sums:
            vars(metric).update(fresh_state(metric))
        yield
        for metric, state in zip(sums, states):
            vars(metric).update(state)

    @torch.inference_mode(False)  # else a later fit could not update the new states in place
    def reset_logged(self) -> None:
        """Reset the logged metrics, as Lightning does at the end of an evaluation."""
        for name, metric in self._all.items():
            if name in self._logged:
                metric.reset()
        self._logged.clear()

    def clear(self) -> None:
        """Forget the clients' states."""
        self._states.clear()


@contextmanager
def recorded(metric: Metric, updates: list[Callable[[], None]]) -> Iterator[None]:
    """Add each update of a metric to a list; a call of the metric counts once, although it may update twice."""
    update, forward = metric.update, metric.forward

    def record(function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        count = len(updates)
        result = function(*args, **kwargs)
        updates[count:] = [partial(update, *args, **kwargs)]  # in the place of those that it has made itself
        return result

    with Patch(metric, "update", partial(record, update)), Patch(metric, "forward", partial(record, forward)):
        yield


def has_states(metric: Metric) -> bool:
    """False if it accumulates only in plain attributes, which cannot be swapped or saved."""
    return any(part._defaults for part in metric.modules() if isinstance(part, Metric))


def counts_of(metric: Metric) -> dict[str, int]:
    return {name: vars(metric)[name] for name in COUNTS if name in vars(metric)}


def metric_state(metric: Metric) -> dict[str, Any]:
    """What a torchmetrics object has accumulated, by reference."""
    names = (*metric._defaults, *COUNTS, "_computed", "_forward_cache")
    return {name: metric.__dict__[name] for name in names if name in metric.__dict__}


def fresh_state(metric: Metric) -> dict[str, Any]:
    """The state of the same object before its first update, in new tensors and lists."""
    state: dict[str, Any] = {**dict.fromkeys(counts_of(metric), 0), "_computed": None, "_forward_cache": None}
    for name, default in metric._defaults.items():
        state[name] = [] if isinstance(default, list) else default.detach().to(metric.device, copy=True)
    return state


def value_here(metric: Metric) -> Any:
    """One client's value: without the merging over ranks that torchmetrics does by default."""
    with Patch(metric, "_to_sync", False):
        result = metric.compute()
    metric._computed = None
    return result
