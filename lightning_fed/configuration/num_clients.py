"""Lets the number of clients be given once for the strategy and the data module."""

from __future__ import annotations

import pkgutil

from lightning_fed._lightning import Namespace
from lightning_fed.data import ClientDataModule
from lightning_fed.federation.strategy import FederatedStrategy

STRATEGY, DATA = "trainer.strategy.init_args.num_clients", "data.init_args.num_clients"


def share_num_clients(config: Namespace, arguments: list[str], is_fit: bool) -> None:
    """Copy ``num_clients`` to the side that the command line omits, or to a strategy that has none.

    Two values that are both on the command line, or both from files, stay as they are, so a conflict is reported.
    """
    if not (
        _has_option(config.trainer.strategy, FederatedStrategy) and _has_option(config.get("data"), ClientDataModule)
    ):
        return
    if config.trainer.strategy.get("init_args.data") == "own":  # each site is one client, whatever its data module says
        return
    options = {argument.partition("=")[0].replace(".init_args", "") for argument in arguments}
    for_strategy, for_data = "--trainer.strategy.num_clients" in options, "--data.num_clients" in options
    if config[STRATEGY] is None:
        if is_fit:
            config[STRATEGY] = config[DATA]
    elif for_data and not for_strategy:
        config[STRATEGY] = config[DATA]
    elif for_strategy and not for_data:
        config[DATA] = config[STRATEGY]


def _has_option(section: object, base: type) -> bool:
    if not isinstance(section, Namespace) or "init_args.num_clients" not in section:
        return False
    cls = pkgutil.resolve_name(section["class_path"])
    return isinstance(cls, type) and issubclass(cls, base)
