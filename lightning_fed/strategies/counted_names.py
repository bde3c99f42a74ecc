"""Names with a number of clients, such as ``Trainer(strategy="fedavg:10")``, for libraries that take only a name."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from lightning_fed._lightning import StrategyRegistry
from lightning_fed.federation.strategy import FederatedStrategy


def constructor_of(name: str) -> Callable[[], FederatedStrategy] | None:
    """What creates the strategy of ``name:N``; None unless ``name`` is that of a federated strategy."""
    base, _, count = name.rpartition(":")
    if name in StrategyRegistry or base not in StrategyRegistry or not count.isdecimal():
        return None
    kind, options = StrategyRegistry[base]["strategy"], StrategyRegistry[base]["init_params"]
    is_federated = isinstance(kind, type) and issubclass(kind, FederatedStrategy)
    return partial(kind, **options | {"num_clients": int(count)}) if is_federated else None


class StrategyNames(list[str]):
    """The registered names, among which a Trainer looks for its ``strategy``."""

    def __contains__(self, name: object) -> bool:
        return super().__contains__(name) or (isinstance(name, str) and constructor_of(name) is not None)


def accept_counted_names() -> None:
    """Let every Trainer accept them, without adding entries to the registry."""
    get_registered = StrategyRegistry.get

    def get(name: str, default: Any = None) -> Any:
        return make() if (make := constructor_of(name)) else get_registered(name, default)

    vars(StrategyRegistry).update(get=get, available_strategies=lambda: StrategyNames(StrategyRegistry))
