"""Warns if training depends on ``compute()`` or a state of a torchmetrics object, which cover other clients' samples.

A reset within a round also affects other clients.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import partial, update_wrapper
from typing import Any

from torch import Tensor
from torchmetrics import Metric

from lightning_fed._lightning import LightningModule, rank_zero_warn
from lightning_fed._lightning.patches import Patches
from lightning_fed.step_watchers.data_flow import DataFlow

TRACED_CLIENTS, LONGEST_PAUSE = 4, 100  # tracing is slow; the pause is in Trainer steps
STATE_INTERVAL = 8  # Trainer steps between searches for the first read of a state, which slow down all attributes
Metrics = list[tuple[str, Metric]]


class MetricReads:
    """While steps or batch hooks read a metric, traces where the value goes: for two Trainer steps, with pauses.

    Args:
        module: the user's.
        metrics: its torchmetrics objects, each after a name.
        client: returns the one whose turn it is; None in a vectorized step.
        is_users: tells whether reads count in the Python module of this name.
    """

    def __init__(
        self,
        module: LightningModule,
        metrics: Metrics,
        client: Callable[[], int | None],
        is_users: Callable[[Any], bool],
    ) -> None:
        self._is_users = is_users
        self._module, self._metrics, self._client, self._has_warned = module, metrics, client, False
        self._flow, self._start, self._traced = DataFlow(), -2, set[int]()  # of the latest trace
        self._read, self._is_due = "", False  # the expression; whether it was read since that trace began
        self._last_read, self._period = 0, 1  # in Trainer steps
        self._has_warned_of_reset = self._reads_states = False
        self._numbers: dict[int, list[float]] = {}  # of the first traced client, by Trainer step

    def install(self, hooks: Any, patches: Patches) -> None:
        """``hooks`` are the engine's ``ModuleHooks``, which call each client's batch hooks."""
        step = self._module.training_step
        patches.set(self._module, "training_step", update_wrapper(partial(self._run, True, step), step, (), ()))
        patches.hide_from_copies(hooks)
        for name in ("call_start", "end") if hooks.local.sees_ends else ("call_start",):
            patches.wrap(hooks, name, partial(self._run, False))

    def _compute(
        self, name: str, metric: Metric, flow: DataFlow | None, call: Callable[..., Any], /, *args: Any, **kwargs: Any
    ) -> Any:
        value = call(*args, **kwargs)
        self._note(f"{name}.compute()", metric, flow, value)
        return value

    def _watch_states(self, flow: DataFlow | None, patches: Patches) -> None:
        names = {id(metric): name for name, metric in self._metrics}

        def read(metric: Metric, attribute: str) -> Any:
            value = object.__getattribute__(metric, attribute)
            is_state = id(metric) in names and attribute in object.__getattribute__(metric, "_defaults")
            if not (is_state or (id(metric) in names and attribute == "metric_state")):
                return value
            caller = sys._getframe(1)
            if self._is_users(caller.f_globals.get("__name__")) and caller.f_locals.get("self") is not metric:
                if flow is not None and isinstance(value, Tensor) and not value.is_sparse:
                    value = value.view_as(value)  # the metric's own use of the state is not followed
                self._reads_states = True
                self._note(f"{names[id(metric)]}.{attribute}", metric, flow, value)
            return value

        patches.set(Metric, "__getattribute__", read)

    def _note(self, name: str, metric: Metric, flow: DataFlow | None, value: Any) -> None:
        if not metric._enable_grad and metric._update_count != 1:  # neither `forward`, nor reset for each minibatch
            now = self._module.trainer.fit_loop.total_batch_idx
            if self._read and now > self._last_read:
                self._period = now - self._last_read
            self._read, self._is_due, self._last_read = name, True, now
            if flow is not None:
                flow.follow(value)

    def _flow_of(self, client: int) -> DataFlow | None:
        """The trace that covers this client now, if any."""
        now = self._module.trainer.fit_loop.total_batch_idx
        is_expected = self._period == 1 or (now > self._last_read and (now - self._last_read) % self._period == 0)
        if self._is_due and is_expected and now >= self._start + 2 + min(self._start // 8, LONGEST_PAUSE):
            self._flow, self._start, self._traced, self._numbers, self._is_due = DataFlow(), now, set(), {}, False
        if len(self._traced) < TRACED_CLIENTS:
            self._traced.add(client)
        self._flow.clear_findings()
        return self._flow if now < self._start + 2 and client in self._traced else None

    def _run(self, is_step: bool, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if self._has_warned or (client := self._client()) is None:
            return function(*args, **kwargs)
        flow = self._flow_of(client) if self._read else None
        with Patches() as patches:
            for name, metric in self._metrics:
                patches.wrap(metric, "compute", partial(self._compute, name, metric, flow))
            now = self._module.trainer.fit_loop.total_batch_idx
            if self._reads_states or now < 2 or now % STATE_INTERVAL == 0:
                self._watch_states(flow, patches)
            if flow is not None:
                patches.enter_context(flow)
            counts = [metric._update_count for _, metric in self._metrics]
            output = function(*args, **kwargs)
        for (name, metric), count in zip(self._metrics, counts):
            if metric._update_count < count > 1 and not self._has_warned_of_reset:  # 1: reset for each minibatch
                self._has_warned_of_reset = True
                rank_zero_warn(
                    f"A training step or a batch hook resets {name}, which all clients update. The first client has "
                    "then seen the samples of all, and the others see almost none. Reset it in an epoch hook, or keep "
                    "the running value in a buffer with persistent=False, which is each client's own."
                )
        if flow is not None and is_step:
            numbers = flow.later_numbers
            if flow.reaches_loss or (numbers and numbers != self._numbers.setdefault(now, numbers)):
                self._has_warned = True
                rank_zero_warn(
                    f"training_step trains with {self._read}, which covers the samples of other clients too, "
                    "so clients affect each other. Keep the running value in a buffer, which is each client's own."
                )
        return output
