"""Checks the name of the metric that ranks a comparison, and infers its direction."""

from __future__ import annotations

import inspect
import json
import logging
import re
import warnings
from contextlib import suppress
from difflib import get_close_matches
from typing import Literal

from lightning_fed._lightning import PACKAGE, Namespace, Trainer, isolate_rng, rank_zero_warn
from lightning_fed.checks import check_choice
from lightning_fed.comparison.configs import Config, listed, parse_config
from lightning_fed.comparison.record import RESERVED
from lightning_fed.comparison.variants import PASSIVE_CALLBACKS

LOWER_IS_BETTER = re.compile(
    r"\w*loss|err(or)?|r?msl?e|mae|s?mape|nll|b?ce|perplexity|ppl|bp[cd]|[fk]id|[wc]er|ece|brier|lpips|distance|std"
    r"|epsilon|bytes|seconds"
)
HIGHER_IS_BETTER = re.compile(
    r"acc(uracy)?\d*|top\d+|f1|auc|auroc|auprc|m?ap|precision|recall|r2|m?iou|dice|bleu|rouge\w*|psnr|ssim|mcc|reward"
)
# Callbacks that log no metric of their own, apart from `fed/...` and `lr-...`.
SILENT_CALLBACKS = (*PASSIVE_CALLBACKS, "EarlyStopping", "FederationMonitor")
# The trial runs on the CPU.
MAX_TRIAL_PARAMETERS = 100_000_000


def direction_of(metric: str, mode: Literal["max", "min"] | None) -> Literal["max", "min"]:
    """``mode``, or else what the metric's name implies. Warns if the name implies nothing, or the opposite."""
    words = re.findall(r"[a-z\d]+", re.sub(r"(?<=[a-z])(?=[A-Z][a-z])", " ", metric).lower())
    is_lower, is_higher = (any(map(pattern.fullmatch, words)) for pattern in (LOWER_IS_BETTER, HIGHER_IS_BETTER))
    implied: Literal["max", "min"] | None = "min" if is_lower else "max" if is_higher else None
    if mode is None:
        if implied is None:
            rank_zero_warn(f"Is a higher {metric} better? That is assumed; set mode to max or min.")
        return implied or "max"
    check_choice("mode", mode, "max", "min")
    if implied not in (None, mode):
        rank_zero_warn(f"mode={mode} ranks the {'highest' if mode == 'max' else 'lowest'} {metric} first.")
    return mode


def check_metric(metric: str, name: str, config: Config) -> None:
    """Validate a variant's untrained model on one batch, and raise a ValueError if that rules the metric out.

    Metrics that training or a callback may log pass; they are checked when the first run ends.
    """
    if metric in RESERVED or "train" in metric or metric.startswith(("fed/", "logged/", "lr-")):
        return
    if not all(each["class_path"].endswith(SILENT_CALLBACKS) for each in listed(config["trainer"]["callbacks"])):
        return
    with isolate_rng(include_cuda=False):
        parts = parse_config([json.dumps(config)], {}, name).instantiate_parts()
        logged = [] if _is_in_source(metric, type(parts.model)) else _validation_metrics(parts)
    stem = re.sub(r"/(clients?_|site_|own_split_|new_clients|dataloader_idx_).*", "", metric)
    if logged and not any(f"{stem}/".startswith(f"{each}/") or each.startswith(f"{stem}/data") for each in logged):
        nearest = get_close_matches(metric, logged, n=1)
        meant = f": did you mean {nearest[0]}?" if nearest else "."
        raise ValueError(f"metric={metric!r} is not logged by {name!r}{meant} Its validation logs {', '.join(logged)}.")


def _is_in_source(metric: str, module: type) -> bool:
    """Whether the user's code names the metric, also as ``f"{stage}/acc"``; it may log it only in some epochs."""
    stem = re.sub(r"_(step|epoch)$", "", metric)
    pattern = rf"""(["']{re.escape(stem)}|\}}{re.escape(stem.removeprefix("val"))})["']"""
    for kind in module.__mro__:
        if not kind.__module__.startswith(("lightning_fed.", f"{PACKAGE}.", "torch.")):
            with suppress(OSError, TypeError):
                if re.search(pattern, inspect.getsource(inspect.getmodule(kind) or kind)):
                    return True
    return False


def _validation_metrics(parts: Namespace) -> list[str]:
    """The names that a validation logs; empty if the module needs its strategy, its device or a fit for that."""
    level = logging.root.manager.disable
    logging.disable(logging.INFO)
    try:
        if sum(parameter.numel() for parameter in parts.model.parameters()) > MAX_TRIAL_PARAMETERS:
            return []
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            trainer = Trainer(
                accelerator="cpu", devices=1, logger=False, enable_progress_bar=False, limit_val_batches=1
            )
            trainer.validate(parts.model, datamodule=parts.get("data"), verbose=False)
        return sorted(trainer.callback_metrics)
    except Exception:  # a real fault also fails the runs, which report it
        return []
    finally:
        logging.disable(level)
