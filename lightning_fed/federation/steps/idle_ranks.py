"""Keeps a rank whose clients have finished in line with the others, whose code goes on stepping and scheduling."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from lightning_fed.federation.federation import Federation
from lightning_fed.federation.plan.joint_batch import JointBatch


class IdleRanks:
    """Copies step counts, hyperparameters and the schedulers' numbers from the rank with the largest client.

    They may depend on data, so they leave no site.

    Args:
        federation: whose ranks.
        every_step: copy them not only at the end of a phase, because the module decides when ``global_step`` advances.
    """

    def __init__(self, federation: Federation, every_step: bool) -> None:
        self._federation, self._every_step = federation, every_step
        self._phase: tuple[int, int] | None = None
        self._stops: list[int] = []  # of each host: the number of the first joint step without work
        self._end = 0  # of the phase

    def follow(self, joint: JointBatch, places: Sequence[tuple[dict[str, Any], Sequence[str]]]) -> None:
        """After a joint step, overwrite these keys of these dictionaries where that is due; a collective call."""
        federation = self._federation
        if self._phase != (joint.round, joint.phase):
            self._plan(joint)
        done, stops = joint.index + 1, self._stops
        if min(stops) == max(stops) or not (done == self._end or (self._every_step and done >= min(stops))):
            return
        values = [{key: place[key] for key in keys if is_numeric(place[key])} for place, keys in places]
        leader = federation.layout.ranks_of(stops.index(max(stops))).start
        answers = federation.ranks.gather_plain(values if federation.ranks.global_rank == leader else None)
        stop = stops[federation.exchange.host]
        for (place, _), theirs in zip(places, next(filter(None, answers), ()) if done >= stop < max(stops) else ()):
            place.update({key: tuple(new) if type(place.get(key)) is tuple else new for key, new in theirs.items()})

    def _plan(self, joint: JointBatch) -> None:
        sampler, exchange = self._federation.sampler, self._federation.exchange
        turns = sampler.turns_in(joint.round)
        first, now = sum(map(sampler.joint_steps_for, turns[: joint.phase])), turns[joint.phase]
        cohort, hosts = np.flatnonzero(turns.any(axis=0)), range(self._federation.layout.num_hosts)
        work = [{(sampler.sizes[client], int(now[client])) for client in exchange.share_of(cohort, h)} for h in hosts]
        self._stops = [first + max((sampler.work.batches_per_phase(*each) for each in own), default=0) for own in work]
        self._phase, self._end = (joint.round, joint.phase), first + sampler.joint_steps_for(now)


def is_numeric(value: Any) -> bool:
    """Whether a value is a number, or a flat list or tuple of numbers."""
    return all(isinstance(each, (int, float)) for each in (value if type(value) in (list, tuple) else [value]))
