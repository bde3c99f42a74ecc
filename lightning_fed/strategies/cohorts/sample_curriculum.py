"""Sample curriculum: each client begins with its easiest samples (Vahidian et al., ICCV 2023)."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Literal

import numpy as np
from torch import Tensor

from lightning_fed._lightning import LightningModule
from lightning_fed.checks import check_callables, check_choice, check_counts, check_numbers, given
from lightning_fed.federation.plan.pacing import Pacing
from lightning_fed.federation.plan.participation import Course, Participation
from lightning_fed.strategies.cohorts.losses import sample_losses_of


class SampleCurriculum(Pacing):
    """Each client ranks its n samples by the global model's loss in every round, and trains on the first g of them.

    ``g = n min(1, start + (1 - start) t / (full_at T))``, at local step t of the round's T. The number of local steps
    does not change. For ``participation=`` of strategies with a server.

    Args:
        clients: number of clients sampled per round, or a sampling rule such as ``ClientCurriculum``; by default all.
        start: fraction of a client's samples that it starts with.
        full_at: fraction of T after which it uses all samples.
        rounds: if set, t is the round and T is this number, so that the curriculum spans training instead of a round.
        first: whether to start with low-loss samples (``"easy"``) or high-loss ones (``"hard"``).
        loss: function from the module and a minibatch to one loss per sample. By default ``training_step`` is called
            on one sample at a time, which is slower. Samples that it skips come last.

    Raises:
        ValueError: if a setting is out of range.
    """

    def __init__(
        self,
        *,
        clients: int | Participation | None = None,
        start: float = 0.2,
        full_at: float = 0.8,
        rounds: int | None = None,
        first: Literal["easy", "hard"] = "easy",
        loss: Callable[[LightningModule, Any], Tensor] | None = None,
    ) -> None:
        super().__init__(clients)
        check_numbers("(0, 1]", start=start, full_at=full_at)
        check_counts(**given(rounds=rounds))
        check_choice("first", first, "easy", "hard")
        check_callables(**given(loss=loss))
        self.start, self.full_at, self.rounds, self.first, self.loss = start, full_at, rounds, first, loss

    def rank(self, cohort: np.ndarray, course: Course) -> list[np.ndarray]:
        sign = 1 if self.first == "easy" else -1
        return [np.argsort(sign * losses, kind="stable") for losses in sample_losses_of(cohort, course, self.loss)]

    def share(self, round: int, progress: float) -> float:
        progress = progress if self.rounds is None else round / self.rounds
        return min(1.0, self.start + (1 - self.start) * progress / self.full_at)
