"""Simple models that a table's model should beat. Shapes: R = rows, F = features, K = classes or 1."""

from __future__ import annotations

import warnings
from typing import Any

import numpy as np
from scipy import sparse
from sklearn.exceptions import ConvergenceWarning
from sklearn.linear_model import LogisticRegression, Ridge

ENCODED_AT_ONCE = 4096


class Baselines:
    """Fits on training rows, and predicts probabilities or standardized values ``[R, K]``.

    Args:
        table: the encoded training table.
        weights: of each class; empty for regression.
    """

    def __init__(self, table: Any, weights: list[float]) -> None:
        self.table, self.weights = table, np.array(weights)

    def constant(self, rows: np.ndarray, count: int) -> np.ndarray:
        """The mean target, or the classes' frequencies, ``count`` times."""
        targets, classes = self.table.targets[rows], len(self.weights)
        return np.tile(np.bincount(targets, minlength=classes) / len(rows) if classes else targets.mean(), (count, 1))

    def linear(self, rows: np.ndarray, inputs_RF: Any) -> np.ndarray:
        """Logistic or ridge regression, with scikit-learn's default penalty."""
        targets, count = self.table.targets[rows], inputs_RF.shape[0]
        if len(np.unique(targets)) < 2:
            return self.constant(rows, count)
        blocks = np.split(rows, range(ENCODED_AT_ONCE, len(rows), ENCODED_AT_ONCE))
        features = sparse.vstack([sparse.csr_matrix(self.table.inputs(block).numpy(), dtype=float) for block in blocks])
        if not len(self.weights):
            return Ridge().fit(features, targets).predict(inputs_RF)[:, None]
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", ConvergenceWarning)
            warnings.filterwarnings("ignore", "The number of unique classes")
            model = LogisticRegression(max_iter=300).fit(features, targets, self.weights[targets])
        probabilities = np.zeros((count, len(self.weights)))
        probabilities[:, model.classes_] = model.predict_proba(inputs_RF)
        return probabilities
