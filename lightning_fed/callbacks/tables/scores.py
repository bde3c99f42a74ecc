"""Scores of predictions on held-out rows, with intervals. Shapes: R = rows, K = classes or 1.

An *estimate* is ``[value, low, high]``, or ``[value]`` if the rows are too few for a 95 % interval. Intervals come from
a jackknife that deletes groups of persons, so that repeated visits do not count as independent evidence.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import torch
from scipy import stats
from torchmetrics.functional import mean_absolute_error, r2_score
from torchmetrics.functional.classification import binary_auroc, binary_average_precision, multiclass_confusion_matrix

GROUPS = 20
MIN_PERSONS = 5  # for an interval; in classification, of each of two classes
RANGES = {"r2": (-np.inf, 1), "mae": (0, np.inf)}


def confusion(predicted_RK: np.ndarray, targets_R: np.ndarray) -> np.ndarray:
    """Rows by true and predicted class."""
    classes, targets = torch.from_numpy(predicted_RK.argmax(1)), torch.from_numpy(targets_R)
    return multiclass_confusion_matrix(classes, targets, predicted_RK.shape[1], validate_args=False).numpy()


def score(metric: str, predicted_RK: np.ndarray, targets_R: np.ndarray, rare: int) -> float:
    """NaN if it is undefined. Ranking metrics are those of the ``rare`` one of two classes, or else a mean."""
    predicted, targets = torch.from_numpy(predicted_RK), torch.from_numpy(targets_R)
    if metric == "mae":
        return float(mean_absolute_error(predicted[:, 0], targets))
    if targets_R.min() == targets_R.max():
        return np.nan
    if metric == "r2":  # torchmetrics takes small sums for zero
        mean, deviation = targets.mean(), targets.std()
        return float(r2_score((predicted[:, 0] - mean) / deviation, (targets - mean) / deviation))
    present = np.unique(targets_R)
    if metric == "balanced_acc":
        counts = confusion(predicted_RK, targets_R)
        return float(np.mean(counts.diagonal()[present] / counts.sum(1)[present]))
    function: Any = binary_auroc if metric == "auroc" else binary_average_precision
    classes = [rare] if predicted.shape[1] == 2 else present.tolist()
    return float(np.mean([function(predicted[:, k], (targets == k).long(), validate_args=False) for k in classes]))


def compare(
    predictions: Mapping[str, np.ndarray], targets_R: np.ndarray, persons_R: np.ndarray, metrics: Sequence[str]
) -> dict[str, Any]:
    """Estimates by model and metric, and of the first model's gain over each other one in the first metric."""
    persons, rare = np.unique(persons_R, return_inverse=True)[1], 0
    evidence = count = int(persons.max()) + 1
    if targets_R.dtype.kind == "i":
        sizes = np.bincount(targets_R, minlength=2)
        rare, evidence = int(sizes.argmin()), sorted(len({*persons[targets_R == k]}) for k in range(len(sizes)))[-2]
    groups = np.random.default_rng(0).permutation(count)[persons] % GROUPS
    subsets = [groups != deleted for deleted in range(-1, groups.max() + 1 if evidence >= MIN_PERSONS else 0)]
    values = {
        model: {
            name: np.array([score(name, each[rows], targets_R[rows], rare) for rows in subsets]) for name in metrics
        }
        for model, each in predictions.items()
    }
    first, *others = values
    return {
        "rows": len(targets_R),
        "scores": {
            model: {name: estimate(each, *RANGES.get(name, (0, 1))) for name, each in of_model.items()}
            for model, of_model in values.items()
        },
        "gains": {model: estimate(values[first][metrics[0]] - values[model][metrics[0]]) for model in others},
    }


def estimate(values: np.ndarray, least: float = -np.inf, most: float = np.inf) -> list[float]:
    """From the value on all rows, followed by those without each group; empty if it is undefined."""
    value, deleted = float(values[0]), values[1:]
    if not len(deleted) or not np.isfinite(values).all():
        return [value] if np.isfinite(value) else []
    margin = float(stats.t.ppf(0.975, len(deleted) - 1) * np.sqrt((len(deleted) - 1) * deleted.var()))
    return [value, max(value - margin, least), min(value + margin, most)]


def binned(predicted_R: np.ndarray, targets_R: np.ndarray) -> list[list[float]]:
    """For groups of rows with similar predictions: the mean prediction, and the targets' mean and deviation."""
    count = min(GROUPS, len(targets_R) // MIN_PERSONS)
    groups = np.array_split(predicted_R.argsort(), count) if count else []
    return [[predicted_R[rows].mean(), targets_R[rows].mean(), targets_R[rows].std()] for rows in groups]
