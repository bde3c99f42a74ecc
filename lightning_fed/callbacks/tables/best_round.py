"""Chooses the round with the least held-out loss, and scores that choice on rows that did not make it."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

FOLDS = 2


@dataclass
class BestRound:
    """Cross-validates the choice of the round. Shapes: R = held-out rows, K = classes or 1.

    Attributes:
        folds: of each row, ``[R]``.
        losses: the least so far without each fold, and last on all rows.
        independent: each row's prediction by the round that was best without its fold, ``[R, K]``.
        kept: the predictions of ``round``, which was best on all rows.
    """

    folds: np.ndarray
    losses: np.ndarray
    independent: np.ndarray
    kept: np.ndarray
    round: int = 0

    @classmethod
    def start(cls, persons_R: np.ndarray, predicted_RK: np.ndarray, classes_R: np.ndarray | None = None) -> BestRound:
        """A person's rows share a fold. Classes are stratified, or each fold would choose the other's wrong prior."""
        _, first, persons = np.unique(persons_R, return_index=True, return_inverse=True)
        places = np.random.default_rng(0).permutation(len(first))
        if classes_R is not None:
            places = np.lexsort((places, classes_R[first])).argsort()
        folds = places[persons] % FOLDS
        return cls(folds, np.full(FOLDS + 1, np.inf), predicted_RK.copy(), predicted_RK)

    def update(self, round: int, predicted_RK: np.ndarray, losses_R: np.ndarray) -> bool:
        """Returns whether this round is the best so far."""
        for fold in range(FOLDS):
            inside = self.folds == fold
            if (loss := losses_R[~inside].sum()) <= self.losses[fold]:
                self.losses[fold], self.independent[inside] = loss, predicted_RK[inside]
        if is_best := bool(losses_R.sum() <= self.losses[-1]):
            self.losses[-1], self.kept, self.round = losses_R.sum(), predicted_RK, round
        return is_best
