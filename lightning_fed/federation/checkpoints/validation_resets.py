"""A resumed fit does not repeat the validation in which it was saved, so the checkpoint follows its metrics' resets."""

from __future__ import annotations

import warnings
from typing import Any

from lightning_fed._lightning import LightningModule
from lightning_fed.federation.checkpoints.saved_metrics import named_metrics
from lightning_fed.federation.rounds.metric_states import COUNTS

States = dict[str, dict[str, Any]]  # of torchmetrics objects, by name


def after_resets(module: LightningModule, before: States) -> States:
    """The states from before this validation, without updates if it has reset the metric, or logs it and so will."""
    results: Any = module.trainer._results
    logged = {id(each.value) for each in results.result_metrics}
    names = reset_since(module, before) | {name for name, metric in named_metrics(module) if id(metric) in logged}
    return {name: state | dict.fromkeys(COUNTS, 0) if name in names else state for name, state in before.items()}


def reset_since(module: LightningModule, states: States) -> set[str]:
    """The names of the metrics that have fewer updates now."""
    counts = {name: state["_update_count"] for name, state in states.items()}
    return {name for name, metric in named_metrics(module) if metric._update_count < counts.get(name, 0)}


def warn_of_later_resets(module: LightningModule, saved: States) -> None:
    """Call it when the validation is over."""
    for name in sorted(reset_since(module, saved)):
        warnings.warn(
            f"Validation has reset the metric {name!r} after a checkpoint was saved, so a fit that resumes from it "
            "counts the earlier updates again. Reset it in on_validation_epoch_end, and save after that hook.",
            stacklevel=1,
        )
