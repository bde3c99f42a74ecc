"""The learning rates of a round's steps, for algorithms that divide an update by their sum."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import numpy as np
from torch import Tensor
from torch.optim import Optimizer


class AppliedRates:
    """The rates of the current round, by optimizer step, optimizer and parameter group.

    Args:
        saved: a :meth:`state` from a checkpoint.
    """

    def __init__(self, saved: dict[int, list[list[float]]] | None = None) -> None:
        self._steps: dict[int, list[list[Any]]] = dict(saved or {})
        self.of_clients: dict[int, list[list[Any]]] = {}  # if clients step together and code may set their rates

    def record(self, step: int, optimizers: Sequence[Optimizer], only: Optimizer | None = None) -> None:
        """Note the current rates for a step; ``only`` updates those of one optimizer, which is about to step."""
        self._steps[step] = [
            [lr.clone() if isinstance(lr := group.get("lr"), Tensor) else lr for group in optimizer.param_groups]
            if only is None or only.param_groups is optimizer.param_groups
            else self._steps[step][number]
            for number, optimizer in enumerate(optimizers)
        ]

    @contextmanager
    def of_client(self, client: int, step: int, optimizers: Sequence[Optimizer]) -> Iterator[None]:
        """Around a client's update, whose hooks record the rates again."""
        self.record(step, optimizers)
        yield
        self.of_clients[client] = self._steps[step]

    def state(self) -> dict[int, list[list[float]]]:
        """The rates as plain numbers."""
        return {step: [[float(lr or 0) for lr in each] for each in rates] for step, rates in self._steps.items()}

    def table(self, optimizers: Sequence[Optimizer]) -> np.ndarray:
        """The rates so far, ``[steps, groups]``; before the first step, one row with the current rates."""
        groups = [len(optimizer.param_groups) for optimizer in optimizers]
        steps = self.state() or {0: [[float(group["lr"]) for group in each.param_groups] for each in optimizers]}
        table, first = np.zeros((max(steps) + 1, sum(groups))), steps[min(steps)]
        for step, row in enumerate(table):  # a migrated checkpoint lacks the steps before it
            for start, count, rates in zip(np.cumsum([0, *groups]), groups, steps.get(step, first)):
                row[start : start + min(count, len(rates))] = rates[:count]  # a group may be added within a round
        return table
