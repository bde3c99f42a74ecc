"""Names with a number of clients, such as ``Trainer(strategy="fedavg:10")``, for libraries that take only a name."""

from __future__ import annotations

from lightning_fed._lightning import StrategyRegistry
from lightning_fed.federation.strategy import FederatedStrategy


def register_counted(name: object) -> bool:
    """Register ``name:N`` if ``name`` is that of a federated strategy; returns whether it has this form."""
    base, _, count = name.rpartition(":") if isinstance(name, str) else ("", "", "")
    if base not in StrategyRegistry or not count.isdecimal():
        return False
    entry = StrategyRegistry[base]
    if not (isinstance(entry["strategy"], type) and issubclass(entry["strategy"], FederatedStrategy)):
        return False
    StrategyRegistry.setdefault(name, entry | {"init_params": entry["init_params"] | {"num_clients": int(count)}})
    return True


class StrategyNames(list[str]):
    """The registered names. A Trainer looks its ``strategy`` up here first, which registers a counted name."""

    def __contains__(self, name: object) -> bool:
        return super().__contains__(name) or register_counted(name)


def accept_counted_names() -> None:
    """Let every Trainer accept them."""
    vars(StrategyRegistry)["available_strategies"] = lambda: StrategyNames(StrategyRegistry)
