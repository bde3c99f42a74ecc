"""Option checks for strategies that compute their own averages instead of calling ``upload``."""

from __future__ import annotations

from typing import Any

from lightning_fed.checks import given
from lightning_fed.constraints import shown
from lightning_fed.federation.checks.settings import check_undecided
from lightning_fed.strategies.server.server import ServerStrategy


def check_plain_mean(strategy: ServerStrategy, reason: str, **unused: Any) -> None:
    """Raise a ValueError for options that assume one whole global model, and for ``unused`` ones that are not None."""
    unused |= {name: getattr(strategy, name) for name in ("privacy", "max_update_norm", "robust", "attack")}
    unused["own_parameters"] = strategy.federation.policy.own_parameters or None
    unused["float_buffers"] = None if strategy.float_buffers == "mix" else strategy.float_buffers
    unused["weighting"] = None if isinstance(strategy.weighting, str) else strategy.weighting
    check_undecided(given(**unused), **dict.fromkeys(unused, f"{reason}, so remove this argument"))


def check_own_aggregation(strategy: ServerStrategy) -> None:
    """Raise a ValueError for an option that changes the weighted mean of the clients' models."""
    options = {name: getattr(strategy, name) for name in ("server_optimizer", "max_update_norm", "privacy", "robust")}
    options["weighting"] = None if strategy.client_weights.are_shares else strategy.weighting
    for name, value in given(**options).items():
        raise ValueError(
            f"{name}={shown(value)} would change the aggregation rule of {type(strategy).__name__}. Remove it, or use "
            "FedPEFTStrategy or FFALoRAStrategy."
        )
