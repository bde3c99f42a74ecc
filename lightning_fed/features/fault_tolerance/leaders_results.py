"""With fault tolerance, the leader alone validates and saves; at the end of a fit it tells the others the results."""

from __future__ import annotations

from typing import Any

import torch

from lightning_fed._lightning import Trainer
from lightning_fed.federation.checkpoints.folders import saving_callbacks

METRIC = "metric "  # before a metric's name
PATHS = ("best_model_path", "last_model_path")
SCORE = "best_model_score"


def results_of(trainer: Trainer) -> dict[str, Any]:
    """``trainer.callback_metrics``, and of each ModelCheckpoint which files are the best and the last."""
    results: dict[str, Any] = {f"{METRIC}{name}": float(value) for name, value in trainer.callback_metrics.items()}
    for place, callback in enumerate(saving_callbacks(trainer)):
        results |= {f"{place} {path}": str(getattr(callback, path)) for path in PATHS}
        if callback.best_model_score is not None:
            results[f"{place} {SCORE}"] = float(callback.best_model_score)
    return results


def take_results(trainer: Trainer, results: dict[str, Any]) -> None:
    """Let a Trainer go on as the leader's does: ``test(ckpt_path="best")`` finds the same file."""
    numbers = {name: torch.tensor(value) for name, value in results.items() if isinstance(value, float)}
    metrics = {name.removeprefix(METRIC): value for name, value in numbers.items() if name.startswith(METRIC)}
    trainer.callback_metrics.update(metrics)
    for place, callback in enumerate(saving_callbacks(trainer)):
        for path in PATHS:
            setattr(callback, path, str(results.get(f"{place} {path}", getattr(callback, path))))
        callback.best_model_score = numbers.get(f"{place} {SCORE}", callback.best_model_score)
