"""Client curriculum: training begins with some clients, and more join (Vahidian et al., ICCV 2023)."""

from __future__ import annotations

from typing import Any, Literal

import numpy as np

from lightning_fed.checks import check_choice, check_counts, check_numbers
from lightning_fed.federation.plan.participation import Course, Participation
from lightning_fed.federation.plan.randomness import Stream, derive_seed
from lightning_fed.strategies.cohorts.losses import losses_of


class ClientCurriculum(Participation):
    """Curriculum client sampling: rank clients by the global model's loss, train the first g, then rank again.

    ``g = min(N, start N + (1 - start) N t / (rounds size))``, t the times that clients have taken part so far. For
    ``participation=`` of strategies with a server.

    Args:
        size: number of clients per round; the last cohort before a new ranking may be smaller.
        rounds: approximate number of rounds until all clients take part. The published scripts use 80 % of training.
        start: fraction of clients that take part initially.
        first: whether to start with low-loss clients (``"easy"``) or high-loss ones (``"hard"``, the paper's
            anti-curriculum).

    Raises:
        ValueError: if a setting is out of range.
    """

    def __init__(self, size: int, rounds: int, start: float = 0.2, first: Literal["easy", "hard"] = "easy") -> None:
        check_counts(size=size, rounds=rounds)
        check_numbers("(0, 1]", start=start)
        check_choice("first", first, "easy", "hard")
        self.size, self.rounds, self.start, self.first = size, rounds, start, first
        self.waiting: list[int] = []

    def choose(self, course: Course) -> np.ndarray:
        if course.round == 0 or not self.waiting:
            N = getattr(course, "num_trained", course.num_clients)  # a user's own course may lack it
            g = num_admitted(self, N, int(course.turns[:N].sum()))
            losses = losses_of(np.arange(N), course, chosen=min(self.size, g))
            order = np.argsort(losses if self.first == "easy" else -losses, kind="stable")
            draw = np.random.default_rng(derive_seed(Stream.COHORT, course.seed, course.round))
            self.waiting = draw.permutation(order[:g]).tolist()
        cohort, self.waiting = self.waiting[: self.size], self.waiting[self.size :]
        return np.array(cohort)

    def state(self) -> dict[str, Any]:
        return {"waiting": self.waiting}

    def load_state(self, state: dict[str, Any]) -> None:
        self.waiting = state["waiting"]

    def validate(self, num_clients: int) -> None:
        if self.size > num_clients:
            raise ValueError(f"size={self.size} is more than num_clients={num_clients}: lower it.")


def num_admitted(rule: ClientCurriculum, N: int, t: int) -> int:
    """The paper's g, after clients have taken part t times."""
    return min(N, max(1, int(N * (rule.start + (1 - rule.start) * t / (rule.rounds * rule.size)))))
