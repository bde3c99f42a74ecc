"""Pacing: clients rank their samples before a round, and draw minibatches from a growing share of them."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from lightning_fed.checks import check_counts, given
from lightning_fed.federation.plan.participation import Course, FullParticipation, Participation, UniformSample
from lightning_fed.federation.plan.randomness import Stream, derive_seed, permutation
from lightning_fed.federation.plan.sampler import ClientBatchSampler


class Pacing(Participation):
    """Samples a cohort and ranks its samples. The ranking is checkpointed, so a round can be resumed.

    Args:
        clients: number of clients sampled per round, or a sampling rule; None for all clients.

    Raises:
        ValueError: if ``clients`` is neither, or a rule that also changes the clients' local work.
    """

    plans_local_work = True

    def __init__(self, clients: int | Participation | None) -> None:
        self.clients = clients
        if not isinstance(clients, Participation):
            check_counts(**given(clients=clients))
            clients = FullParticipation() if clients is None else UniformSample(clients)
        if not clients.is_even or isinstance(clients, Pacing):
            raise ValueError(
                f"clients={type(clients).__name__} changes the local work, which {type(self).__name__} does not "
                "support. Pass a number of clients, or a rule that only selects them."
            )
        self._sampling = clients
        self.round = 0
        self.rankings: dict[int, list[int]] = {}

    @abstractmethod
    def rank(self, cohort: np.ndarray, course: Course) -> list[np.ndarray]:
        """For each client, the positions in its shard in the order in which they come into use; equal on all ranks."""

    @abstractmethod
    def share(self, round: int, progress: float) -> float:
        """The fraction of its samples that a client uses after a fraction of its local steps; never decreasing."""

    def choose(self, course: Course) -> np.ndarray:
        rule = self._sampling
        chosen = rule.choose(course) if rule.looks else rule.cohort(course.round, course.num_trained, course.seed)
        cohort = np.unique(chosen)
        rankings = self.rank(cohort, course) if self.share(course.round, 0.0) < 1 else []
        self.round, self.rankings = course.round, dict(zip(cohort.tolist(), map(np.ndarray.tolist, rankings)))
        return cohort

    def state(self) -> dict[str, Any]:
        rankings = [list(pair) for pair in self.rankings.items()]
        return {"round": self.round, "rankings": rankings, "sampling": self._sampling.state()}

    def load_state(self, state: dict[str, Any]) -> None:
        self.round, self.rankings = state["round"], dict(state["rankings"])
        self._sampling.load_state(state["sampling"])

    def validate(self, num_clients: int) -> None:
        self._sampling.validate(num_clients)


class PacedSampler(ClientBatchSampler):
    """Keeps the number and sizes of the planned minibatches, but fills them from passes over the samples in use.

    A pass ends when it cannot fill the next minibatch. The next one has the share that is due by then, and at least
    one minibatch.

    Args:
        pacing: has the rankings of the current round.
        paced: for each phase of a round, whether it is paced.
        **plan: see :class:`~lightning_fed.federation.plan.sampler.ClientBatchSampler`.

    Raises:
        ValueError: if the training data is iterated instead of indexed.
    """

    def __init__(self, pacing: Pacing, paced: Sequence[bool], **plan: Any) -> None:
        if not plan["indexed"]:
            raise ValueError(
                f"participation={type(pacing).__name__} selects samples by index, which streams, ClientLoaders, custom "
                "samplers and data='own' do not allow. Use a plain DataLoader over one shared map-style dataset."
            )
        super().__init__(**plan)
        self._pacing, self._paced = pacing, paced

    def _draw(self, clients: list[int], turns: list[int], count: int, phase: int) -> Iterator[Tensor]:
        planned = list(super()._draw(clients, turns, count, phase))
        for row, (client, turn) in enumerate(zip(clients, turns)):
            if self._paced[phase] and client in self._pacing.rankings:
                self._fill([block[row] for block in planned], client, turn)
        return iter(planned)

    def _fill(self, minibatches: list[Tensor], client: int, turn: int) -> None:
        """Overwrite the sample indices of one client's minibatches."""
        ranked = self.shards[client][torch.tensor(self._pacing.rankings[client])]
        left = ranked[:0]
        for step, minibatch in enumerate(minibatches):
            if len(left) < len(minibatch):
                share = self._pacing.share(self._pacing.round, step / len(minibatches))
                size = max(int(share * len(ranked) + 1e-9), len(minibatch))  # 0.29 * 100 is just below 29
                left = self._shuffled(ranked[:size], client, turn, step)
            minibatch.copy_(left[: len(minibatch)])
            left = left[len(minibatch) :]

    def _shuffled(self, samples: Tensor, client: int, turn: int, step: int) -> Tensor:
        key = self.seed, client, turn, step
        if self._order_shard is not None:
            return self._order_shard(samples, turn, derive_seed(Stream.SHUFFLE, *key))
        return samples[permutation(len(samples), Stream.SHUFFLE, *key)] if self.work.shuffle else samples
