"""The global model's values on each client's data, taken from the steps that compute the pooled values."""

from __future__ import annotations

import warnings
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

from torch import nn
from torchmetrics import Metric, MetricCollection

from lightning_fed._lightning.patches import Patch
from lightning_fed.federation.clients.logs import ClientLogs, Logs
from lightning_fed.federation.rounds.metric_states import recorded, value_here


class GlobalModelValues:
    """Follows evaluation steps, which come client by client, without changing what they compute.

    A logged torchmetrics object has a copy that receives only the current client's updates.
    """

    def __init__(self, module: nn.Module, logs: ClientLogs) -> None:
        self._module, self._logs = module, logs
        self._entries: Logs = {}
        self._copies: dict[str, Metric | None] = {}
        self._current: tuple[int, str] | None = None  # the client, and the suffix of its loader
        self._values: list[tuple[int, str, float]] = []

    @contextmanager
    def step(self, client: int, suffix: str) -> Iterator[None]:
        """Around a step on this client's data."""
        if (client, suffix) != self._current:
            self.end_client()
            self._current, parts = (client, suffix), dict(self._module.named_modules())
            self._metrics = {name: part for name, part in parts.items() if isinstance(part, Metric)}
            self._collections = [part for part in parts.values() if isinstance(part, MetricCollection)]
        updates: dict[int, list[Any]] = {id(metric): [] for metric in self._metrics.values()}
        with ExitStack() as stack:
            stack.enter_context(Patch(self._logs, "also_into", self._entries))
            for metric in self._metrics.values():
                stack.enter_context(recorded(metric, updates[id(metric)]))
            yield
        for collection in self._collections:  # only the first metric of a compute group is updated
            for group in collection.compute_groups.values():
                first, *others = (id(getattr(collection, name)) for name in group)
                updates |= {other: updates.get(other) or updates.get(first, []) for other in others}
        for name in self._metrics.keys() & {entry.metric_attribute for entry in self._logs.entries.values()}:
            if (copy := self._copy_of(name)) is not None:
                for update in updates[id(self._metrics[name])]:
                    copy.update(*update.args, **update.keywords)

    def end_client(self) -> None:
        """Compute the current client's values."""
        if self._current is None:
            return
        client = self._current[0]
        for name, entry in self._logs.entries.items():
            if (own := self._entries.pop(name, None)) is not None and own.result().numel() == 1:
                self._values.append((client, name, float(own.result())))
            elif (copy := self._copies.get(entry.metric_attribute or "")) is not None and copy.update_called:
                # A metric may be undefined for one client, as R2 is for one sample; the client then has no value.
                with suppress(Exception), warnings.catch_warnings():
                    warnings.simplefilter("error", UserWarning)
                    self._values.append((client, name, float(value_here(copy))))
        for copy in self._copies.values():
            if copy is not None:
                copy.reset()
        self._current = None

    def take(self) -> list[tuple[int, str, float]]:
        """The client, name and value of everything logged since the last call."""
        self.end_client()
        values, self._values, self._copies = self._values, [], {}
        return values

    def _copy_of(self, name: str) -> Metric | None:
        """None for a metric that contains a network or other metrics, or that cannot be copied."""
        if name not in self._copies:
            self._copies[name] = None
            if not [*self._metrics[name].children()]:
                with suppress(TypeError, RuntimeError):
                    copy = self._copies[name] = self._metrics[name].clone()
                    copy.reset()
        return self._copies[name]
