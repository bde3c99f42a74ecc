"""Which samples which client trains on, in which order: rounds as a stream of joint batches.

One Lightning batch is one *joint* step: a minibatch for every client of the cohort on this rank. The plan of a round is
a function of (seed, round) that every rank can compute for all clients, so all ranks agree on the number of joint steps
without talking, and a resumed run continues where it stopped.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import cache
from itertools import count, groupby, islice, starmap

import numpy as np
import torch
from torch.utils.data import (
    Sampler,
)

from lightning_fed.federation.plan.joint_batch import ClientBatch, JointBatch
from lightning_fed.federation.plan.local_work import LocalWork
from lightning_fed.federation.plan.randomness import Stream, derive_seed, permutation


class ClientBatchSampler(Sampler[JointBatch]):
    """Yields the joint steps of an epoch's rounds, beginning with the round that the federation has reached.

    Args:
        shards: for every client of the federation, the numbers of its samples.
        clients: those on this rank.
        work: see :class:`LocalWork`.
        cohorts_of: names the clients that train in each phase of a round, sorted int64.
        seed: of the federation.
        rounds_per_epoch: rounds until the iterator ends.
        next_position: tells the first round that has not been completed, and how many of its joint steps are done.
        share_of: names those of a cohort that train on this rank; by default those of ``clients``.
        takes_part: tells whether this rank's clients train in a round; if not, its joint steps are empty.
        foresees: cohorts may be asked for before their round begins.
        epoch_start: tells how many rounds were over when the present epoch began; by default a multiple of
            ``rounds_per_epoch``.
        turns: tells how many turns each client has taken before the first round, int64 ``[N]``; its minibatches are
            numbered by them. By default it has taken one in each phase.
        turns_in: tells how many turns each client takes in each phase of a round, int64 ``[phases, N]``; by default
            one, if it takes part.
        order: what a client trains on in one pass, from its samples, the pass's number and a seed; by default all
            samples in a random order.
        indexed: whether to draw sample indices; otherwise only the lengths of ``shards`` matter.
        counted: maps a round's turns to those that advance the clients' positions; by default all do.
    """

    def __init__(
        self,
        shards: Sequence[np.ndarray],
        clients: range,
        work: LocalWork,
        cohorts_of: Callable[[int], Sequence[np.ndarray]],
        seed: int,
        rounds_per_epoch: int,
        next_position: Callable[[], tuple[int, int]],
        takes_part: Callable[[int], bool] = lambda round: True,
        share_of: Callable[[np.ndarray], np.ndarray] | None = None,
        foresees: bool = True,
        epoch_start: Callable[[], int] | None = None,
        turns: Callable[[], np.ndarray] | None = None,
        turns_in: Callable[[int], np.ndarray] | None = None,
        order: Callable[[torch.Tensor, int, int], torch.Tensor] | None = None,
        *,
        indexed: bool = True,
        counted: Callable[[np.ndarray], np.ndarray] = np.asarray,
    ) -> None:
        self.shards = [torch.as_tensor(np.asarray(shard), dtype=torch.int64) for shard in shards] if indexed else []
        self.sizes = [len(shard) for shard in shards]
        self.clients = clients
        self.work = work
        self.cohorts_of = cohorts_of
        self.seed = seed
        self.rounds_per_epoch = rounds_per_epoch
        self.next_position = next_position
        self.takes_part = takes_part
        self.foresees = foresees
        self._epoch_start = epoch_start or (lambda: next_position()[0] // rounds_per_epoch * rounds_per_epoch)
        self._turns_before = turns or (lambda: np.full(len(shards), next_position()[0] * work.phases))
        self._turns_in, self._counted = turns_in, counted
        self.advances_idle_clients = False  # they skip the minibatches of the rounds that they miss
        self.restarts_passes = False  # turns are numbered as if earlier epochs had the length of this one
        self.pads_rounds = False  # to the joint steps of the largest client, whoever takes part
        self.knows_later_rounds = True  # not if ranks may be lost
        self.first_after_mix: int | None = None  # from this phase on, a rank trains if it does in the next round
        self.is_taken: Callable[[JointBatch], bool] | None = None  # whether a step needs no minibatches any more
        self._order_shard = order
        self.share_of = share_of or (lambda cohort: cohort[np.isin(cohort, clients)])

    def joint_steps_for(self, turns: np.ndarray) -> int:
        """Minibatches of a phase in which clients take so many turns, ``[N]``.

        They are those of its busiest client anywhere, rounded up to whole optimizer steps.
        """
        turns = np.maximum(turns, 1) if self.pads_rounds else turns
        cohort = np.flatnonzero(turns)
        work = {(self.sizes[client], now) for client, now in zip(cohort.tolist(), turns[cohort].tolist())}
        return self._whole_steps(max(starmap(self.work.batches_per_phase, work), default=0))

    def turns_in(self, round: int) -> np.ndarray:
        """How many turns each client takes in each phase of a round, int64 ``[phases, N]``."""
        if self._turns_in is not None:
            return self._turns_in(round)
        cohorts = self.cohorts_of(round)
        turns = np.zeros((len(cohorts), len(self.sizes)), dtype=np.int64)
        for phase, cohort in zip(turns, cohorts):
            phase[cohort] = 1
        return turns

    def _whole_steps(self, minibatches: int) -> int:
        """Lightning counts an optimizer step after so many batches, and one at the end of an epoch."""
        if self.rounds_per_epoch * self.work.phases == 1:
            return minibatches
        return math.ceil(minibatches / self.work.accumulate) * self.work.accumulate

    def __iter__(self) -> Iterator[JointBatch]:
        first, done = self.next_position()
        turns = self._turns_before().copy()  # a loader may be rounds ahead of the federation
        if not len(turns):  # prefetched for `estimated_stepping_batches`, before the clients exist
            return
        if self.restarts_passes:
            turns += -self._epoch_start() % self.rounds_per_epoch * self.work.phases
        for round in range(first, self._epoch_start() + self.rounds_per_epoch):
            for joint in islice(self._round(round, turns), done if round == first else 0, None):
                yield replace(joint, parts=[], stacked=None) if self.is_taken and self.is_taken(joint) else joint

    def __len__(self) -> int:
        """Joint steps an epoch.

        Raises:
            TypeError: if rounds differ in length, so that there is no such number.
        """
        if self.pads_rounds and self._turns_in is None:
            return self.max_steps_per_epoch
        counts = {self.work.batches_per_phase(size) for size in set(self.sizes)}
        if self._turns_in is not None or (len(counts) > 1 and not (self.foresees and self._everybody_trains())):
            raise TypeError(
                "rounds have different numbers of Trainer steps, because cohorts and shard sizes differ. Read "
                "trainer.estimated_stepping_batches or trainer.num_training_batches."
            )
        return self.max_steps_per_epoch

    @property
    def max_steps_per_epoch(self) -> int:
        """The joint steps of an epoch in which the largest client trains in every round."""
        most = self.work.turns * max(map(self.work.batches_per_phase, set(self.sizes)))
        return self.rounds_per_epoch * self.work.phases * self._whole_steps(most)

    def _everybody_trains(self) -> bool:
        """In the rounds that remain of this epoch."""
        first, end = self.next_position()[0], self._epoch_start() + self.rounds_per_epoch
        rounds = range(first, max(first + 1, end if self.knows_later_rounds else 0))
        return all(len(cohort) == len(self.sizes) for round in rounds for cohort in self.cohorts_of(round))

    def _round(self, round: int, turns: np.ndarray) -> Iterator[JointBatch]:
        """The joint steps of a round; counts its turns in ``turns``."""
        turns_now = self.turns_in(round)
        hosted = self.share_of(np.flatnonzero(turns_now.any(axis=0)))
        mine = hosted if self.takes_part(round) else hosted[:0]
        stops = np.cumsum([self.joint_steps_for(now) for now in turns_now]).tolist()
        counted = self._counted(turns_now)
        for phase, (first, stop, now) in enumerate(zip([0, *stops], stops, turns_now)):
            if phase == self.first_after_mix and self.takes_part(round + 1):
                mine = hosted
            # As Python integers: of others a range looks through all its members.
            plan = self.minibatches(mine[now[mine] > 0].tolist(), turns, first, now, phase)
            for index in range(first, stop):
                is_last = index == stops[-1] - 1
                yield JointBatch(round, index, is_last, *next(plan, ([], None)), phase, begins_phase=index == first)
            turns += 1 if self.advances_idle_clients else counted[phase]

    def minibatches(
        self, clients: Sequence[int], turns: np.ndarray, first: int = 0, now: np.ndarray | None = None, phase: int = 0
    ) -> Iterator[tuple[list[ClientBatch], torch.Tensor | None]]:
        """What clients train on in a phase of a round, joint step by joint step, until the last of them is done.

        Args:
            clients: sorted.
            turns: that each client has taken before, ``[N]``.
            first: number of the phase's first minibatch in the round.
            now: turns that each client takes in this phase, ``[N]``; by default 1.
            phase: its number in the round.

        Yields:
            ``parts`` and ``stacked`` of a :class:`JointBatch` that is not loaded.
        """
        done, takes = turns.tolist(), [1] * len(turns) if now is None else now.tolist()
        # Neighbours that are equally far in equally large shards are planned together; most often that is everybody.
        place = cache(self._place)  # there are fewer places than clients
        alike = groupby(clients, key=lambda client: (takes[client], place(self.sizes[client], done[client])))
        groups = [(turns_now, list(group)) for (turns_now, _), group in alike]
        streams = [self._blocks(group, [done[client] for client in group], taken, phase) for taken, group in groups]
        for index in count(first):
            parts: list[ClientBatch] = []
            blocks: list[torch.Tensor] = []
            for (_, group), stream in zip(groups, streams):
                if (block := next(stream, None)) is not None:
                    samples, weight, steps_optimizer, is_last = block
                    parts += [ClientBatch(client, index, steps_optimizer, is_last, weight) for client in group]
                    blocks.append(samples)
            if not parts:
                return
            if len({samples.shape[1] for samples in blocks}) == 1:
                yield parts, blocks[0] if len(blocks) == 1 else torch.cat(blocks)
                continue
            for part, row in zip(parts, (row for samples in blocks for row in samples.unbind())):
                part.batch = row
            yield parts, None

    def _place(self, samples: int, turn: int) -> tuple[int, int]:
        """The size of a client's shard, and where in a pass over it its next phase begins."""
        return samples, turn * self.work.stride(samples) % self.work.batches_per_pass(samples)

    def _blocks(
        self, clients: list[int], turns: list[int], now: int, phase: int
    ) -> Iterator[tuple[torch.Tensor, float, bool, bool]]:
        """Minibatches ``[clients, batch]`` of clients at one place that take so many turns, with this rank's share."""
        work = self.work
        per_phase = work.batches_per_phase(self.sizes[clients[0]], now)
        if not self.shards:  # data sources provide the minibatches
            nothing = torch.empty(len(clients), 0)
            for index in range(1, per_phase + 1):
                yield nothing, 1.0, index == per_phase or index % work.accumulate == 0, index == per_phase
            return
        for index, block in enumerate(self._draw(clients, turns, per_phase, phase), 1):
            is_last = index == per_phase
            yield (*self._slice(block), is_last or index % work.accumulate == 0, is_last)

    def _draw(self, clients: list[int], turns: list[int], count: int, phase: int) -> Iterator[torch.Tensor]:
        """The samples of ``count`` such minibatches: a stretch of each client's endless passes over its shard."""
        work, samples = self.work, self.sizes[clients[0]]
        per_pass, stride = work.batches_per_pass(samples), work.stride(samples)
        passes, begin = [turn * stride // per_pass for turn in turns], turns[0] * stride % per_pass
        for number in range(math.ceil((begin + count) / per_pass)):
            first, stop = max(0, begin - number * per_pass), min(per_pass, begin + count - number * per_pass)
            orders = torch.stack([self._order(client, start + number) for client, start in zip(clients, passes)])
            stretch = orders[:, first * work.client_batch_size : stop * work.client_batch_size]
            yield from stretch.split(work.client_batch_size, dim=1)

    def _order(self, client: int, number: int) -> torch.Tensor:
        """The samples of a client in the order of one pass."""
        shard = self.shards[client]
        if not self.work.shuffle:
            return shard
        if self._order_shard is not None:
            return self._order_shard(shard, number, derive_seed(Stream.SHUFFLE, self.seed, client, number))
        return shard.index_select(0, permutation(len(shard), Stream.SHUFFLE, self.seed, client, number))

    def _slice(self, samples: torch.Tensor) -> tuple[torch.Tensor, float]:
        """This replica's part of minibatches ``[clients, batch]``, and its share of their samples."""
        if self.work.ranks_per_client == 1:
            return samples, 1.0
        mine, size = samples.tensor_split(self.work.ranks_per_client, dim=1)[self.work.replica], samples.shape[1]
        # A replica without a sample computes a gradient all the same, of weight zero: its peers wait for it.
        return (mine, mine.shape[1] / size) if mine.shape[1] else (samples[:, :1], 0.0)
