"""Keeps extra evaluation steps out of the lists and counters in which a module collects its outputs."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from torch import nn
from torchmetrics import Metric

from lightning_fed.federation.rounds.metric_states import has_states
from lightning_fed.module_state.snapshot import Snapshot, Usage


class CollectedOutputs:
    """The plain attributes of a module and of its own submodule classes, which epoch hooks reduce to metrics."""

    def __init__(self, module: nn.Module) -> None:
        self._module, self._usage = module, Usage()

    @contextmanager
    def unchanged(self) -> Iterator[None]:
        """Undo what steps inside write to them."""
        parts = [*self._module.modules()]
        snapshot = Snapshot({*map(id, parts), *map(id, self._module.buffers())}, self._usage)
        for part in parts:
            if not (isinstance(part, Metric) and has_states(part)) and not type(part).__module__.startswith("torch."):
                snapshot.add_attributes(part)
        yield
        snapshot.learn()
        snapshot.restore()
