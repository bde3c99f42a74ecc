"""Gives one client its own version of some shared values, in a forked process in which all clients train.

If the client then trains as it does alone, these values are the leak.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from lightning_fed._lightning import Trainer
from lightning_fed._lightning.patches import Patches
from lightning_fed.federation.plan.joint_batch import ClientBatch, JointBatch
from lightning_fed.federation.plan.loader import JointDataset
from lightning_fed.isolation.places import ABSENT, Place, find_places, outermost
from lightning_fed.isolation.repeat import is_gathered, strategy_of
from lightning_fed.module_state.shared_values import Name


def follow_turns(trainer: Trainer, client: int, switch: Callable[[], None]) -> None:
    """Call ``switch`` whenever the other clients' code begins or ends; code that runs once is this client's."""
    strategy, patches, is_own = strategy_of(trainer), Patches(), True
    federation, load = strategy.federation, JointDataset.__getitem__

    def turn_to(owner: int) -> None:
        nonlocal is_own
        if is_own != (owner == client):
            is_own = not is_own
            switch()

    def enter(method: Callable[..., Any], part: ClientBatch) -> Any:
        turn_to(part.client)
        return method(part)

    def end_step(method: Callable[..., Any], joint: JointBatch) -> Any:
        turn_to(client)
        return method(joint)

    def read(owner: int, method: Callable[..., Any], *args: Any) -> Any:
        turn_to(owner)
        result = method(*args)
        turn_to(client)
        return result

    def load_each(dataset: JointDataset, plan: Any) -> Any:
        if not isinstance(plan, JointBatch) or is_gathered(dataset):
            return load(dataset, plan)
        plan.separate()
        for part in plan.parts:
            read(part.client, load, dataset, replace(plan, parts=[part]))
        return plan

    patches.wrap(strategy.fit.joint_step.local, "enter", enter)
    patches.wrap(federation.algorithm, "after_joint_step", end_step)
    patches.set(JointDataset, "__getitem__", load_each)
    if federation.sources is not None and federation.sources.kind == "own":
        for owner, feed in federation.sources.feeds.items():
            patches.wrap(feed, "read", partial(read, owner))


class Writes:
    """Finds the shared values that change while clients take turns."""

    def __init__(self, trainer: Trainer, client: int) -> None:
        self._search = partial(find_places, trainer, strategy_of(trainer).federation)
        self._before = self._search()
        self._changed: dict[Name, None] = {}
        follow_turns(trainer, client, self._look)

    def _look(self) -> None:
        before, self._before = self._before, self._search()
        for name, place in self._before.items():
            earlier = before.get(name)
            is_replaced = earlier is not None and place.checksum is None and earlier.value is not place.value
            if earlier is None or is_replaced or earlier.checksum != place.checksum:
                self._changed[name] = None

    def names(self) -> list[Name]:
        """Without those that have turned out to be per client."""
        self._look()
        return outermost(name for name in self._before if name in self._changed)


def separate(trainer: Trainer, client: int, names: Sequence[Name]) -> None:
    """From now on, what other clients write into these values does not reach this client."""
    places: dict[Name, Place] = {}

    def find_missing() -> None:  # a step may create a value
        if len(places) < len(names):
            found = find_places(trainer, strategy_of(trainer).federation, names)
            places.update({name: found[name] for name in names if name in found and name not in places})

    def switch() -> None:
        find_missing()
        shown = {name: place.save() for name, place in places.items()}
        for name, place in places.items():
            place.restore(hidden.get(name, (ABSENT, ABSENT)))
        hidden.update(shown)

    find_missing()
    hidden = {name: place.split() for name, place in places.items()}
    follow_turns(trainer, client, switch)
