"""Installs the deprecated API of the engine and the strategies."""

from types import ModuleType

from lightning_fed._lazy import after_import
from lightning_fed.aggregation.robust import CoordinateMedian, TrimmedMean
from lightning_fed.compat.api import algorithm_hooks, imports, pickles, renamed_members, rule_hooks
from lightning_fed.compat.api.deprecation import attach, rename_attribute, rename_keyword
from lightning_fed.federation.clients.bank import ClientBank
from lightning_fed.federation.clients.exported import copied_state_dict, is_exported_unchanged
from lightning_fed.federation.steps.rules import LocalRule
from lightning_fed.strategies import FedAvgStrategy, FederatedStrategy


def add_keywords(module: ModuleType) -> None:
    from lightning_fed.compat.api import strategies

    strategies.install(module)


def install() -> None:
    """Call once."""
    imports.install()
    after_import("lightning_fed.strategies.gossip.gossip", add_keywords)
    after_import("lightning_fed.strategies.compressed.econtrol", add_keywords)
    algorithm_hooks.install()
    rule_hooks.install()
    renamed_members.install()
    pickles.install()
    rename_keyword(CoordinateMedian, "combine", "block_KB", "block_LB")
    rename_keyword(TrimmedMean, "combine", "block_KB", "block_LB")
    attach(ClientBank, state_dict=copied_state_dict, is_exported_unchanged=is_exported_unchanged)
    rename_attribute(LocalRule, "needs_automatic_optimization", "takes_second_pass")
    rename_attribute(FedAvgStrategy, "server_row", "x", lambda self: lambda: self.x)
    rename_attribute(FederatedStrategy, "evaluation", "fit.evaluation")
    rename_attribute(FederatedStrategy, "local_step", "fit.joint_step.local")
    rename_attribute(FederatedStrategy, "log_clients", "federation.policy.log_clients")
    rename_attribute(
        FederatedStrategy, "local_rule", "federation.rules", lambda self: next(iter(self.federation.rules), None)
    )
