"""Maps options to optional features. No other file of the kernel imports one.

A feature's ``plugin.py`` has some of these functions of the strategy:

- ``configure`` checks the options at the end of the constructor, and ``check_run`` before the ranks connect.
- ``overrides`` returns the subclasses that replace classes of the kernel; see ``Federation.class_for``.
- ``extensions`` returns the objects that take part in one Trainer call; see ``extension.py``.
"""

from __future__ import annotations

import os
from importlib import import_module
from importlib.util import find_spec
from typing import Any, Literal, Protocol

from torch.nn.parameter import is_lazy

from lightning_fed._lightning import LightningModule, WandbLogger
from lightning_fed.federation.options import Policy
from lightning_fed.hub.variables import IDENTITY_VARIABLE, ROSTER_VARIABLE

RUN_AHEAD_PARAMETERS = 2**20  # for smaller models, the memory is not worth the time that checking the steps takes


class Selecting(Protocol):
    """The options of a strategy that are not in its ``Policy``."""

    on_peer_loss: Literal["raise", "drop"]
    _sample_privacy: Any  # as the constructor got it

    @property
    def lightning_module(self) -> LightningModule | None: ...


def selected(strategy: Selecting, policy: Policy) -> list[str]:
    """The folders of the selected features. Of two that override a class, the earlier one counts."""
    module = strategy.lightning_module
    size = sum(each.numel() for each in module.parameters() if not is_lazy(each)) if module is not None else 0
    is_large = size >= RUN_AHEAD_PARAMETERS or policy.rows_device == "cpu"
    loggers = getattr(getattr(module, "_trainer", None), "loggers", ())
    features = {
        "fault_tolerance": strategy.on_peer_loss == "drop",
        "sites": policy.data == "own",
        "sharding": policy.shard_client,
        "sample_privacy": strategy._sample_privacy is not None,
        "hub_transport": policy.secure_aggregation or any(map(os.environ.get, (ROSTER_VARIABLE, IDENTITY_VARIABLE))),
        "vectorized": policy.clients_per_step != 1,
        "run_ahead": policy.clients_per_step == 1 and is_large and find_spec("lightning_fed.features.run_ahead"),
        "wandb_logging": any(isinstance(logger, WandbLogger) for logger in loggers),
    }
    return [name for name, is_selected in features.items() if is_selected]


def call_plugins(function: str, strategy: Selecting, policy: Policy) -> list[Any]:
    """Call a function of the selected features that have it, and join the lists that they return."""
    functions = [getattr(load(f"{name}.plugin"), function, None) for name in selected(strategy, policy)]
    return [result for call in filter(None, functions) for result in call(strategy) or ()]


def load(module: str) -> Any:
    """A module of a feature, also for an option or a checkpoint that needs it without a strategy."""
    return import_module(f"lightning_fed.features.{module}")
