"""FedGamma: SCAFFOLD with gradients from the worst point nearby (Dai, Yang, Sun, Shen et al.; IEEE TNNLS 2023)."""

from typing import Any

from lightning_fed.federation.checks.settings import listed_rules
from lightning_fed.federation.steps.rules import LocalRule, SharpnessAwareRule
from lightning_fed.strategies.drift.scaffold import ScaffoldStrategy


class FedGammaStrategy(ScaffoldStrategy):
    """Clients step along ``g(y + rho g / ||g||) - c_i + c``; c_i also uses the SAM gradients.

    Args:
        rho: SAM perturbation radius. 0.1 is the default of the published simulations.
        server_lr: see :class:`~lightning_fed.strategies.drift.scaffold.ScaffoldStrategy`.
        local_rule: additional rules that modify the local step.
        **server: see :class:`~lightning_fed.strategies.server.server.ServerStrategy`.
    """

    supports_secure_aggregation = "equal_steps"

    def __init__(
        self,
        rho: float = 0.1,
        server_lr: float = 1.0,
        local_rule: LocalRule | list[LocalRule] | None = None,
        **server: Any,
    ) -> None:
        super().__init__(server_lr, local_rule=[SharpnessAwareRule(rho), *listed_rules(local_rule)], **server)
