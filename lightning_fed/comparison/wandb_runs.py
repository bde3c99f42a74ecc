"""Names the runs of a comparison in Weights & Biases."""

from __future__ import annotations

import copy
from typing import Any

from lightning_fed.comparison.configs import Config, listed

LABELS = ("name", "id", "version", "group", "job_type")


def wandb_loggers(config: Config) -> list[Config]:
    """The entries of a config's ``WandbLogger``."""
    loggers = listed(config.get("trainer", {}).get("logger"))
    return [each for each in loggers if isinstance(each, dict) and each.get("class_path", "").endswith("WandbLogger")]


def without_labels(config: Config) -> Config:
    """A copy without the W&B names and ids, which do not affect results."""
    config = copy.deepcopy(config)
    for logger in wandb_loggers(config):
        for part in ("init_args", "dict_kwargs"):
            if kept := {name: value for name, value in (logger.pop(part, None) or {}).items() if name not in LABELS}:
                logger[part] = kept
    return config


def with_labels(config: Config, name: str, **defaults: Any) -> Config:
    """A copy that logs to a W&B run of its own; the base config's name and id would be shared by all runs."""
    config = copy.deepcopy(config)
    for logger in wandb_loggers(config):
        logger["init_args"] = {**logger.get("init_args", {}), "name": name, "id": None, "version": None}
        logger["dict_kwargs"] = {**defaults, **(logger.get("dict_kwargs") or {})}
    return config
