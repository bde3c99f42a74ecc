"""Who takes part in a round: the cohort."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import Any, Protocol

import numpy as np

from lightning_fed.checks import check_counts, check_numbers, given
from lightning_fed.federation.plan.randomness import Stream, derive_seed


class Course(Protocol):
    """What a rule may look at when it chooses a cohort: the federation between two rounds.

    Attributes:
        round: the one that begins, from 0.
        seed: of the federation.
        num_clients: N.
        num_trained: the clients that may be sampled, which come first.
        shards: of each client, the numbers of its samples.
        turns: int64 ``[N]``, phases of rounds in which each client has trained.
        clock: simulated time, or None.
        algorithm: the strategy: its state, ``labels_of(client)``, and ``ask_clients`` for losses.
    """

    clock: Any
    algorithm: Any

    @property
    def round(self) -> int: ...
    @property
    def turns(self) -> np.ndarray: ...
    @property
    def seed(self) -> int: ...
    @property
    def num_clients(self) -> int: ...
    @property
    def num_trained(self) -> int: ...
    @property
    def shards(self) -> Sequence[np.ndarray]: ...


class Participation(ABC):
    """A rule that names the cohort of each round, equal on every rank.

    It depends on (seed, round) alone, and is a :meth:`cohort`; or it looks at how the training goes, and is a
    :meth:`choose`.

    Attributes:
        has_partial_work: clients may stop early, see :meth:`completed`. A turn is then one local epoch or step.
        may_be_empty: whether a round may have no clients. All rounds then last as long as that of the largest client.
        plans_local_work: it times or selects the local work itself, which therefore cannot be set per client.
    """

    has_partial_work = may_be_empty = plans_local_work = False

    def choose(self, course: Course) -> np.ndarray:
        """The clients of the round that begins, int64 ``[cohort_size]``; called once a round, on every rank."""
        return self.cohort(course.round, course.num_clients, course.seed)

    @property
    def looks(self) -> bool:
        """Whether it looks at the training, so that no round is known before the last one is over."""
        return type(self).choose is not Participation.choose

    def cohort(self, round: int, num_clients: int, seed: int) -> np.ndarray:
        """The sorted clients of one round, int64 ``[cohort_size]``."""
        raise NotImplementedError(f"{type(self).__name__} does not select a cohort. Implement `cohort` or `choose`.")

    def turns(self, round: int, cohort: np.ndarray) -> Sequence[int]:
        """How many turns each client of the cohort takes in a round: how often it does its local work; by default 1."""
        return [1] * len(cohort)

    def completed(self, round: int, cohort: np.ndarray, seed: int, whole: int) -> Sequence[int]:
        """How many of ``whole`` local epochs or steps each client of the cohort does, with ``has_partial_work``."""
        return [whole] * len(cohort)

    @property
    def is_even(self) -> bool:
        """Whether every client takes one turn a round."""
        return type(self).turns is Participation.turns and not self.has_partial_work

    def forecast(self, rounds: int, num_clients: int, seed: int) -> list[dict[int, int]] | None:
        """The turns of each sampled client in the first rounds, without side effects; None if they are unknown."""
        if self.looks:
            return None
        cohorts = (np.unique(self.cohort(round, num_clients, seed)) for round in range(rounds))
        return [dict(zip(cohort.tolist(), self.turns(round, cohort))) for round, cohort in enumerate(cohorts)]

    def state(self) -> dict[str, Any]:
        """What the rule remembers from round to round, as tensors and plain values, for checkpoints."""
        return {}

    def load_state(self, state: dict[str, Any]) -> None:
        """Inverse of :meth:`state`."""

    @abstractmethod
    def validate(self, num_clients: int) -> None:
        """Refuse a number of clients that the rule cannot serve.

        Raises:
            ValueError: naming the setting and the way out.
        """


class FullParticipation(Participation):
    """Every client takes part in every round."""

    def cohort(self, round: int, num_clients: int, seed: int) -> np.ndarray:
        return np.arange(num_clients)

    def validate(self, num_clients: int) -> None:
        pass


class UniformSample(Participation):
    """A fixed-size cohort drawn without replacement, uniformly, afresh each round (McMahan et al. 2017, Algorithm 1).

    Args:
        size: clients in a cohort, S. Give either this or ``fraction``.
        fraction: C in the paper: the cohort has ``max(round(C * N), 1)`` clients.

    Raises:
        ValueError: if both or neither is given, or one is out of range.
    """

    def __init__(self, size: int | None = None, fraction: float | None = None) -> None:
        if (size is None) == (fraction is None):
            raise ValueError(f"give exactly one of size={size} and fraction={fraction} for the cohort.")
        check_counts(**given(size=size))
        check_numbers("(0, 1]", **given(fraction=fraction))
        self.size = size
        self.fraction = fraction

    def cohort_size(self, num_clients: int) -> int:
        return self.size if self.size is not None else max(round((self.fraction or 0) * num_clients), 1)

    def cohort(self, round: int, num_clients: int, seed: int) -> np.ndarray:
        draw = np.random.default_rng(derive_seed(Stream.COHORT, seed, round))
        return np.sort(draw.choice(num_clients, self.cohort_size(num_clients), replace=False))

    def validate(self, num_clients: int) -> None:
        if self.cohort_size(num_clients) > num_clients:
            raise ValueError(
                f"a cohort of size={self.size} is larger than num_clients={num_clients}: lower the cohort size or use "
                "full participation."
            )
