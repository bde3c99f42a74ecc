"""Schedulers that user code steps by itself: in a joint step as often as one client alone would.

Each client's code steps them, beginning with what they were for the first one. What the last one leaves is everybody's.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from typing import Any

from torch.optim.lr_scheduler import LRScheduler

from lightning_fed._lightning import LightningModule


class SchedulerSteps:
    """The steps of schedulers in joint steps.

    Args:
        module: in whose Trainer they are, or in whose attributes.
    """

    def __init__(self, module: LightningModule) -> None:
        self._module = module
        self._schedulers: list[Any] = []
        self._states: list[dict[str, Any]] = []
        self._client: int | None = None
        self._settled: list[Callable[[], Any]] = []
        self._asked: list[Callable[[], Any]] = []
        self._last: list[Callable[[], Any]] = []

    def begin_round(self) -> None:
        """Look for schedulers: hooks may have made some."""
        known = [config.scheduler for config in self._module.trainer.lr_scheduler_configs]
        known += [value for value in vars(self._module).values() if isinstance(value, LRScheduler)]
        found: dict[int, Any] = {}
        for scheduler in known:
            found |= {id(each): each for each in (scheduler, *getattr(scheduler, "_schedulers", ()))}
        self._schedulers = list(found.values())

    def settle(self) -> None:
        """What clients have done so far in the joint step is everybody's, and they go on from there."""
        self._states = [dict(vars(scheduler)) for scheduler in self._schedulers]
        self._settled, self._asked, self._client = self._settled + self._asked, [], None

    def turn(self, client: int, context: AbstractContextManager[Any]) -> AbstractContextManager[Any]:
        """A context in which a client's code runs; also another one, which is all if there are no schedulers."""
        return self._turn(client, context) if self._schedulers else context

    @contextmanager
    def _turn(self, client: int, context: AbstractContextManager[Any]) -> Iterator[None]:
        if client != self._client:
            self._client, self._asked = client, []
            for scheduler, state in zip(self._schedulers, self._states):
                vars(scheduler).update(state)
        for scheduler in self._schedulers:
            vars(scheduler)["step"] = partial(self._step, scheduler)
        try:
            with context:
                yield
        finally:
            for scheduler in self._schedulers:
                del vars(scheduler)["step"]

    def _step(self, scheduler: Any, *args: Any, **kwargs: Any) -> None:
        step = partial(type(scheduler).step, scheduler, *args, **kwargs)
        self._asked.append(step)
        step()

    def end_step(self) -> None:
        """The joint step is over. A rank whose clients had no work takes the steps of the one before, as others do."""
        if self._client is None and not self._settled:
            for step in self._last:
                step()
        else:
            self._last = self._settled + self._asked
        self._settled, self._asked, self._client = [], [], None
