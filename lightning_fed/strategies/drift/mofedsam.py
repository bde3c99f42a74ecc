"""MoFedSAM: FedCM with gradients from the worst point nearby (Qu, Li, Duan, Liu, Tang, Lu; ICML 2022)."""

from typing import Any

from lightning_fed.federation.checks.settings import listed_rules
from lightning_fed.federation.steps.rules import LocalRule, SharpnessAwareRule
from lightning_fed.strategies.drift.fedcm import FedCMStrategy


class MoFedSAMStrategy(FedCMStrategy):
    """Clients step along ``beta g(y + rho g / ||g||) + (1 - beta) m``.

    Args:
        rho: SAM perturbation radius. 0.1 is the default of the published simulations.
        beta: see :class:`~lightning_fed.strategies.drift.fedcm.FedCMStrategy`.
        local_rule: additional rules that modify the local step.
        **server: see :class:`~lightning_fed.strategies.server.server.ServerStrategy`.
    """

    supports_secure_aggregation = True

    def __init__(
        self,
        rho: float = 0.1,
        beta: float = 0.1,
        local_rule: LocalRule | list[LocalRule] | None = None,
        **server: Any,
    ) -> None:
        super().__init__(beta, local_rule=[SharpnessAwareRule(rho), *listed_rules(local_rule)], **server)
