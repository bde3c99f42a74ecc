"""The strategy's and the data's settings for the config of a W&B run, without secrets."""

from __future__ import annotations

import inspect
import re
from dataclasses import asdict
from importlib import import_module
from typing import Any, cast

from lightning_fed._lightning import Trainer
from lightning_fed.data import FederatedDataset
from lightning_fed.features.wandb_logging.clients import is_private, samples_of_clients
from lightning_fed.federation.checkpoints.settings import plain
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.strategy import FederatedStrategy
from lightning_fed.partition import Partitioner

KEYS = ("federation", "lightning_fed")  # the first one that the user has not taken
VERSION = "lightning_fed_version"
LISTED_CLIENTS = 100

SECRET = r"(?:\w*(?:secret|passw|credential|api_?key|access_key|private_key|auth_)\w*|(?:\w+_)?token|key|auth)"
SECRET_NAME = re.compile(SECRET, re.IGNORECASE)
SECRET_IN_TEXT = re.compile(rf"""\b{SECRET}['"]?\s*[=:]|://[^/\s]*@|://\S*\?""", re.IGNORECASE)


def add_settings(run: Any, federation: Federation, trainer: Trainer) -> None:
    """Write the settings under one key of a run's config, replacing only what an earlier fit has written there."""
    settings = {
        VERSION: import_module("lightning_fed").__version__,
        "strategy": without_secrets(strategy_settings(federation, cast(FederatedStrategy, trainer.strategy))),
        "data": without_secrets(data_settings(federation, trainer)),
    }
    for key in KEYS:
        present = run.config.get(key, {VERSION: None})
        if isinstance(present, dict) and VERSION in present:
            run.config.update({key: settings}, allow_val_change=True)
            return


def strategy_settings(federation: Federation, strategy: FederatedStrategy) -> dict[str, Any]:
    return {
        **plain(asdict(federation.policy)),
        **strategy.agreed_settings,
        "class": type(strategy).__name__,
        "seed": federation.seed,
        "ranks": federation.ranks.world_size,
        "ranks_per_client": strategy.ranks_per_client,
    }


def data_settings(federation: Federation, trainer: Trainer) -> dict[str, Any]:
    settings: dict[str, Any] = {}
    if (module := trainer.datamodule) is not None:  # type: ignore[attr-defined]
        # Text may be a path or name a site's records.
        kinds = (int, float) if federation.policy.data == "own" else (int, float, str, Partitioner)
        settings = {**constructor_arguments(module, kinds), "class": type(module).__name__}
    if federation.sources is None:
        loader: Any = trainer.train_dataloader
        work, dataset = federation.sampler.work, getattr(loader.dataset, "data_of_user", loader.dataset)
        settings |= {"batch_size": work.client_batch_size, "shuffle": work.shuffle, "drop_last": work.drop_last}
        settings.setdefault(
            "class", type(dataset.dataset if isinstance(dataset, FederatedDataset) else dataset).__name__
        )
    else:
        sizes = {getattr(feed.source.loader, "batch_size", None) for feed in federation.sources.feeds.values()}
        if len(sizes) == 1 and None not in sizes:
            settings["batch_size"] = sizes.pop()
    if not is_private(federation):
        samples = samples_of_clients(federation)
        settings["samples"] = None if None in samples else sum(filter(None, samples))
        if len(samples) <= LISTED_CLIENTS:
            settings["samples_per_client"] = samples
    return settings


def constructor_arguments(module: Any, kinds: tuple[type, ...]) -> dict[str, Any]:
    """The attributes of some types that are named like an argument of the constructor or of an inherited one."""
    constructors = [vars(kind)["__init__"] for kind in type(module).__mro__[:-1] if "__init__" in vars(kind)]
    names = [name for each in constructors for name in inspect.signature(each).parameters]
    return {name: plain(value) for name in names if isinstance(value := vars(module).get(name), kinds)}


def without_secrets(value: Any) -> Any:
    """Drop entries that are named like a secret, and hide descriptions of objects and URLs that contain one."""
    if isinstance(value, dict):
        return {name: without_secrets(each) for name, each in value.items() if not SECRET_NAME.fullmatch(name)}
    if isinstance(value, list):
        return [*map(without_secrets, value)]
    if isinstance(value, str) and SECRET_IN_TEXT.search(value):
        call = re.match(r"\w+\(", value)
        return f"{call[0]}...)" if call else "(hidden)"
    return value
