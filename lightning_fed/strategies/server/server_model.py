"""The model of a (virtual) server, which may step along pseudo-gradients with an optimizer of its own.

Shapes: P = numbers in a row.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim.lr_scheduler import ReduceLROnPlateau

from lightning_fed._lightning import LRSchedulerCallable, OptimizerCallable
from lightning_fed.federation.checkpoints.settings import plain
from lightning_fed.module_state.checksums import mark


class ServerModel:
    """The server's model x (Reddi et al. 2021, Algorithm 2).

    Args:
        initial_P: the model at the start.
        optimizer: makes the server's optimizer from its parameters. None: ``x <- x - d``.
        scheduler: makes a schedule of its learning rate, which takes a step a round.

    Raises:
        ValueError: for a scheduler that looks at a metric.
    """

    def __init__(
        self,
        initial_P: Tensor,
        optimizer: OptimizerCallable | None = None,
        scheduler: LRSchedulerCallable | None = None,
    ) -> None:
        self._parameter = nn.Parameter(initial_P.clone())
        self._device: torch.device | None = None
        self._copy: Tensor | None = None
        self._watched: Tensor | None = None
        self.steps = self.writes = 0  # calls of `step`, and other updates, in this fit
        self._steps_are_rounds = True  # else the strategy ends them
        self._optimizer = optimizer([self._parameter]) if optimizer is not None else None
        self._schedule = scheduler(self._optimizer) if scheduler is not None and self._optimizer is not None else None
        if isinstance(self._schedule, ReduceLROnPlateau):
            raise ValueError(
                "server_scheduler=ReduceLROnPlateau monitors a metric, which the server does not have. Use a "
                "scheduler that depends only on the round."
            )

    @property
    def row(self) -> Tensor:
        """x, ``[P]``."""
        if self._device is None:
            return self._parameter.data if self._watched is None else self._watched
        if self._copy is None:
            self._copy = self._parameter.data.to(self._device)
        return self._copy

    @contextmanager
    def on_device(self, device: torch.device) -> Iterator[None]:
        """Inside, :attr:`row` is a read-only copy on ``device``, uploaded at its first use."""
        self._device = device
        try:
            yield
        finally:
            self._device = self._copy = None

    @contextmanager
    def counting_in_place_writes(self) -> Iterator[None]:
        """Count in-place changes of :attr:`row` in ``writes``, up to the first :meth:`step` or :meth:`become`."""
        watched = self._watched = self._parameter.data  # each `.data` has its own version counter, so hand out one
        before = mark(watched)
        try:
            yield
        finally:
            self._watched = None
        self.writes += mark(watched) != before

    @property
    def has_optimizer(self) -> bool:
        return self._optimizer is not None

    def step(self, pseudo_gradient_P: Tensor) -> None:
        """Step along d, the pseudo-gradient ``x - (the clients' models)``."""
        self.steps += 1
        self._watched = None
        if self._optimizer is None:
            self._parameter.data = (self.row - pseudo_gradient_P).to(self.row.dtype)
            return
        self._parameter.grad = pseudo_gradient_P.to(self.row)
        with torch.enable_grad():
            self._optimizer.step()
        self._parameter.grad = None
        if self._steps_are_rounds:
            self._end_round()

    def _end_round(self) -> None:
        if self._schedule is not None:
            self._schedule.step()

    def pass_rounds(self, rounds: int) -> None:
        """Give a new optimizer the state that it has after rounds without a change; 100 bound the cost."""
        model = self.row.clone()
        for _ in range(min(rounds, 100) if self.has_optimizer else 0):
            self.step(torch.zeros_like(model))
        self._parameter.data, self.steps = model, 0

    def become(self, model_P: Tensor) -> None:
        """Take a model as it is."""
        self.writes += 1
        self._watched = None
        self._parameter.data = model_P.to(self.row)

    def state(self) -> dict[str, Any]:
        """For a checkpoint: tensors and plain values."""
        return {
            "row": self.row,
            "optimizer": self._optimizer.state_dict() if self._optimizer else None,
            "schedule": self._schedule.state_dict() if self._schedule else None,
        }

    def load_state(self, state: dict[str, Any]) -> None:
        """Inverse of :meth:`state`."""
        self._parameter.data = state["row"].to(self.row)
        if self._optimizer is not None:
            self._optimizer.load_state_dict(state["optimizer"])
        if self._schedule is not None:
            self._schedule.load_state_dict(state["schedule"])


def optimizer_settings(make: OptimizerCallable | None, schedule: LRSchedulerCallable | None) -> dict[str, Any]:
    """The kinds and the numbers of a server's optimizer and of its schedule, which functions hide until called."""
    if make is None:
        return {"server_optimizer": None}
    optimizer = make([nn.Parameter(torch.zeros(1))])
    settings = numbers_of("server_optimizer", optimizer, optimizer.defaults)
    if schedule is not None:
        scheduler = schedule(optimizer)
        settings |= numbers_of("server_scheduler", scheduler, state_of(scheduler))
    return settings


def numbers_of(setting: str, made: object, values: dict[str, Any]) -> dict[str, Any]:
    """What it is, and which numbers it has, as plain values."""
    return {setting: type(made).__name__} | {f"{setting}.{name}": plain(value) for name, value in values.items()}


def state_of(scheduler: Any) -> dict[str, Any]:
    """Its ``state_dict``, with the functions that this leaves out, also of the schedulers inside of it."""
    state = {**scheduler.state_dict(), "lr_lambdas": getattr(scheduler, "lr_lambdas", [])}
    return {**state, "_schedulers": [state_of(inner) for inner in getattr(scheduler, "_schedulers", [])]}
