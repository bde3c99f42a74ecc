"""A sampler for rounds whose cohort is not known beforehand: other ranks say who trains, while the round goes on."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import chain, repeat
from typing import Any

from lightning_fed.federation.plan.joint_batch import JointBatch
from lightning_fed.federation.plan.sampler import ClientBatchSampler
from lightning_fed.federation.plan.sources.sizes import ENDLESS


class TaskSampler(ClientBatchSampler):
    """Yields joint steps for the clients of this rank that are asked to train, until the round is over.

    A loader asks for batches before earlier ones are trained. So after each task come as many empty joint steps as it
    may ask for beforehand, and only then does the sampler wait for the next task: what it waits for may depend on what
    was trained. A rank with little or no work fills the round up to the steps of the largest client, so that its
    schedules keep pace with the others'.

    Args:
        take: waits for clients that should train in a round; None when the round is over.
        lookahead: batches that the loader fetches before they are trained.
        is_training: until it is true, nothing is yielded, since other ranks may wait for this one in a sanity check.
        **plan: see :class:`~lightning_fed.federation.plan.sampler.ClientBatchSampler`.
    """

    def __init__(
        self,
        take: Callable[[int], list[int] | None],
        lookahead: int,
        *,
        is_training: Callable[[], bool] = lambda: True,
        **plan: Any,
    ) -> None:
        super().__init__(**plan)
        self.take, self._is_training = take, is_training
        self.lookahead = lookahead

    def __iter__(self) -> Iterator[JointBatch]:
        if not self._is_training():
            return
        round, index = self.next_position()[0], 0
        while (clients := self.take(round)) is not None:
            for step in chain(self.minibatches(clients, self._turns_before()), repeat(([], None), self.lookahead)):
                yield JointBatch(round, index, False, *step)
                index += 1
        last = max(index, steps - 1) if (steps := self.max_steps_per_epoch) < ENDLESS else index
        yield from (JointBatch(round, number, number == last, []) for number in range(index, last + 1))

    def __len__(self) -> int:
        raise TypeError("the number of Trainer steps per round is not known in advance")
