"""Loads strategies that another release has pickled.

A used strategy is pickled as a call of its constructor. An unused one is pickled with its engine, whose objects change
between releases, so it is constructed again and keeps everything else.
"""

from __future__ import annotations

from typing import Any

from lightning_fed._lazy import after_import
from lightning_fed._version import __version__
from lightning_fed.compat.api.deprecation import attach
from lightning_fed.federation.plan.virtual_clock import VirtualClock
from lightning_fed.federation.privacy_options import SampleLevelPrivacy
from lightning_fed.federation.strategy import FederatedStrategy

ENGINE = {
    *("federation", "fit", "_auxiliary", "_checkpointing", "_client_setup", "_data_loading", "_dp_sgd"),
    *("_part_classes", "_until_teardown", "_version"),
}
OPTIONS = ("participation", "clock", "rules", "given_seed", "client_options")  # of a federation


def set_state(strategy: FederatedStrategy, state: dict[str, Any]) -> None:
    if state.get("_version") != __version__ or "_part_classes" not in state:
        type(strategy).__init__(strategy, **state["_arguments"])
        earlier = vars(state["federation"])
        earlier.setdefault("given_seed", earlier.get("_seed"))
        vars(strategy.federation).update({name: earlier[name] for name in OPTIONS if name in earlier})
        vars(strategy.federation.policy).update(vars(earlier["policy"]))
        kept = {name: value for name, value in state.items() if name not in ENGINE}
        state = vars(strategy) | kept | {"_settings": strategy._settings | state["_settings"]}
    super(FederatedStrategy, strategy).__setstate__(state)


def install() -> None:
    """Also gives the objects inside a strategy defaults for the attributes that they have gained."""
    attach(FederatedStrategy, __setstate__=set_state)
    after_import("lightning_fed.strategies.personalized.head", lambda module: attach(module.Head, is_binary=False))
    attach(SampleLevelPrivacy, target_epsilon=None)
    attach(VirtualClock, latency_matrix_ms=None)
