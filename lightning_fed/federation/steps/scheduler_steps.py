"""Schedulers that user code steps by itself: in a joint step as often as one client alone would.

Each client's code steps them, beginning with what they were for the first one. What the last one leaves is everybody's.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from itertools import islice
from types import MethodType
from typing import Any

from torch.optim.lr_scheduler import LRScheduler, OneCycleLR, ReduceLROnPlateau

from lightning_fed._lightning import LightningModule, Trainer
from lightning_fed._lightning.patches import Patch, Patches, unpatched_state, without_patches
from lightning_fed.federation.clients.bank import ClientBank
from lightning_fed.federation.clients.held_values import held_parts
from lightning_fed.federation.clients.values import SHORT, inner_of
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.plan.joint_batch import JointBatch
from lightning_fed.federation.plan.step_counts import active_clients
from lightning_fed.module_state.objects import walk

PATCHED = "step", "state_dict"  # of a scheduler, in a client's turn


class SchedulerSteps:
    """The steps of schedulers in joint steps.

    Args:
        module: in whose Trainer they are, or in whose attributes.
        bank: its clients.
        is_paused: tells whether a step is being repeated, in which schedulers do not advance.

    Attributes:
        repeats: how far each scheduler step of this joint step advances the schedule.
    """

    def __init__(self, module: LightningModule, bank: ClientBank, is_paused: Callable[[], bool]) -> None:
        self._module, self._bank, self._is_paused = module, bank, is_paused
        self._has_begun = False  # a resumed fit may begin within a round
        self._schedulers: list[Any] = []
        self._held: tuple[int, list[LRScheduler]] = -1, []
        self._load_settled = self.snapshot()
        self._client: int | None = None
        self._settled: list[partial[Any]] = []
        self._asked: list[partial[Any]] = []
        self._last: dict[bool, list[partial[Any]]] = {False: [], True: []}  # by whether optimizers have stepped too
        self._is_stepping = self._has_updated = False  # the latter, early in this accumulation window
        self._metrics: dict[tuple[int, int], tuple[int | None, float]] = {}  # the first client's in this joint step
        self._active: list[int] = []  # clients in each optimizer step of the round, with schedule_by="client_steps"
        self.repeats = 1

    def _begin_round(self) -> None:
        """Look for schedulers: hooks may have made some."""
        trainer = self._module.trainer
        known = [config.scheduler for config in trainer.lr_scheduler_configs]
        known += [each for owner in (self._module, *trainer.optimizers) for each in schedulers_in(owner)]
        if self._held[0] != trainer.current_epoch:  # this search is too slow for rounds of one step
            self._held = trainer.current_epoch, held_schedulers(self._module)
        nested = walk(enumerate(known + self._held[1]), lambda _, scheduler: enumerate(schedulers_in(scheduler)))
        self._schedulers = [*{id(each): each for _, each in nested}.values()]
        self._active, self._has_begun = [], True

    def begin_step(self, federation: Federation, joint: JointBatch) -> None:
        """Count the clients of all ranks that take this step, if they advance the schedule."""
        if (is_first := not self._has_begun) or joint.index == 0:
            self._begin_round()
        if is_first:
            self._typical = federation.position.typical_step
            self.follow([number for number in self._typical.get("schedulers", ()) if number < len(self._schedulers)])
        for optimizer in () if joint.parts else self._bank.training.optimizers:
            vars(optimizer)["_opt_called"] = True  # by other ranks; else a scheduler would warn of the order
        if federation.policy.schedule_by == "client_steps":
            sampler = federation.sampler  # which may pad a round with steps that nobody takes
            self._active = self._active or [*active_clients(sampler, joint.round).sum(axis=1).tolist(), 0]
            self.repeats = self._active[min(joint.index // sampler.work.accumulate, len(self._active) - 1)]

    def settle(self) -> None:
        """What clients have done so far in the joint step is everybody's, and they go on from there."""
        self._load_settled = self.snapshot()
        self._settled, self._asked, self._client = self._settled + self._asked, [], None

    def attributes(self) -> list[tuple[dict[str, Any], list[str]]]:
        """Those of each scheduler, with their names."""
        return [(vars(scheduler), [*vars(scheduler)]) for scheduler in self._schedulers]

    def are_of_torch(self) -> bool:
        """Whether none has a ``step`` method of its own."""
        return all(getattr(type(each), "step", self).__module__.startswith("torch.") for each in self._schedulers)

    def snapshot(self) -> Callable[[], None]:
        """A function that restores the schedulers' attributes."""
        states = [{key: value for key, value in vars(each).items() if key not in PATCHED} for each in self._schedulers]
        lists = [(rates, [*rates]) for state in states if type(rates := state.get("base_lrs")) is list]
        return partial(self._load, states, lists)

    def _load(self, states: list[dict[str, Any]], lists: list[tuple[list[Any], list[Any]]]) -> None:
        for rates, earlier in lists:
            rates[: len(earlier)] = earlier  # a parameter group that a client has added stays
        for scheduler, state in zip(self._schedulers, states):
            vars(scheduler).update(state)

    def restorer(self) -> Callable[[], None]:
        """A function that undoes the turns that follow."""
        load, client, asked = self.snapshot(), self._client, [*self._asked]

        def restore() -> None:
            self._client, self._asked = client, asked
            load()

        return restore

    def unrecorded(self) -> Patch:
        """Inside, a step is not one of the client's code."""
        return Patch(self, "_is_stepping", True)

    def turn(self, client: int, context: AbstractContextManager[Any]) -> AbstractContextManager[Any]:
        """A context in which a client's code runs; also another one, which is all if there are no schedulers."""
        return self._turn(client, context) if self._schedulers else context

    @contextmanager
    def _turn(self, client: int, context: AbstractContextManager[Any]) -> Iterator[None]:
        if client != self._client:
            self._client, self._asked = client, []
            self._load_settled()
        with Patches() as patches, context:
            for scheduler in self._schedulers:
                patches.set(scheduler, "step", partial(self._step, scheduler))
                if hasattr(scheduler, "state_dict"):
                    patches.wrap(scheduler, "state_dict", partial(unpatched_state, scheduler))
            yield

    def _step(self, scheduler: Any, *args: Any, **kwargs: Any) -> Any:
        if self._is_paused():
            return None
        step = partial(unpatched_step, scheduler, *args, **kwargs)
        if self._is_stepping:  # by an enclosing scheduler, whose own step is the one to replay
            return step()
        if isinstance(scheduler, ReduceLROnPlateau) and (args or "metrics" in kwargs):
            self._compare_metrics(scheduler, float(args[0] if args else kwargs["metrics"]))
        self._asked.append(step)
        with self.unrecorded():  # the rate is common, also if an optimizer calls this
            return self._bank.training.entries.as_user(self.take, step)

    def _compare_metrics(self, scheduler: Any, metric: float) -> None:
        client, earlier = self._metrics.setdefault((id(scheduler), len(self._asked)), (self._client, metric))
        if client != self._client and abs(metric - earlier) > 0:
            warnings.warn(
                "Clients step ReduceLROnPlateau with different metrics, but a rank has one scheduler, which follows "
                "its last client. Step it in on_train_epoch_end with a logged metric, which covers all clients.",
                stacklevel=1,
            )

    def take(self, step: partial[Any]) -> Any:
        """Step a scheduler; a step with a metric or an explicit epoch is not repeated."""
        if not self._active or len(step.args) > 1 or step.keywords:
            return step()
        if self.repeats > 1 and is_stepped_per_epoch(step.args[0], self._module.trainer):
            warnings.warn(
                f"schedule_by='client_steps' repeats each scheduler.step() during a batch, here {self.repeats} times, "
                "but this scheduler is stepped only in an epoch's last batch. Step it in on_train_epoch_end.",
                stacklevel=1,
            )
        results = [step() for _ in range(self.repeats) if not is_finished(step.args[0])]
        return results[-1] if results else None

    def stepped(self) -> list[int]:
        """The numbers of the schedulers that this joint step has stepped without arguments, in order."""
        steps = (step for step in self._settled + self._asked if len(step.args) == 1 and not step.keywords)
        return [self._schedulers.index(step.args[0]) for step in steps if step.args[0] in self._schedulers]

    def follow(self, stepped: list[int]) -> None:
        """Let a rank without work take the steps that another has :meth:`stepped`."""
        self._last[True] = [partial(unpatched_step, self._schedulers[number]) for number in stepped]

    def end_step(self, is_typical: bool, ends_window: bool, has_updated: bool) -> None:
        """The joint step is over. A rank whose clients had no work takes the steps of an earlier one, as others do.

        Args:
            is_typical: the next joint steps would take the same steps.
            ends_window: of gradient accumulation.
            has_updated: the last clients of this rank have stepped their optimizers, and have no further minibatch.
        """
        if self._client is None and not self._settled:
            for step in self._last[ends_window and not self._has_updated]:
                if not is_finished(step.args[0], beyond=1):  # a further step would raise an error
                    self.take(step)
        elif is_typical:
            self._last[ends_window or has_updated] = self._settled + self._asked
            if (ends_window or has_updated) and (self._last[True] or "schedulers" in self._typical):
                self._typical["schedulers"] = self.stepped()
        self._has_updated = not ends_window and (has_updated or self._has_updated)
        self._settled, self._asked, self._client, self._metrics = [], [], None, {}


def unpatched_step(scheduler: Any, /, *args: Any, **kwargs: Any) -> Any:
    """The user may have replaced ``step`` on the object."""
    step = without_patches(scheduler, vars(scheduler)).get("step") or partial(type(scheduler).step, scheduler)
    return step(*args, **kwargs)


def schedulers_in(owner: Any) -> Iterator[LRScheduler]:
    """Those in an object's attributes, also in a collection."""
    for value in vars(owner).values():
        yield from (each for each in (value, *islice(inner_of(value), SHORT)) if isinstance(each, LRScheduler))


def held_schedulers(module: LightningModule) -> list[LRScheduler]:
    """Those in the module's attributes, also in nested collections, helper objects, bound methods and layers."""
    parts = (part.__self__ if type(part) is MethodType else part for _, part in held_parts(module))
    return [part for part in parts if isinstance(part, LRScheduler)]


def is_stepped_per_epoch(scheduler: Any, trainer: Trainer) -> bool:
    """Whether the epoch's last batch runs, and no earlier one has stepped the scheduler."""
    progress, steps = trainer.fit_loop.epoch_loop.batch_progress, getattr(scheduler, "last_epoch", None)
    return progress.is_last_batch and progress.current.ready > 1 and steps in range(trainer.current_epoch + 1)


def is_finished(scheduler: Any, beyond: int = 0) -> bool:
    """Whether a scheduler must not advance; the clients' short last minibatches add steps to ``len(loader)``."""
    return isinstance(scheduler, OneCycleLR) and scheduler.last_epoch >= scheduler.total_steps - 1 + beyond


def update_unfinished(trainer: Trainer, update: Callable[..., None], *args: Any, **kwargs: Any) -> None:
    """Run Lightning's update of the schedulers without the finished ones."""
    unfinished = [each for each in trainer.lr_scheduler_configs if not is_finished(each.scheduler)]
    with Patch(trainer.strategy, "lr_scheduler_configs", unfinished):
        update(*args, **kwargs)
