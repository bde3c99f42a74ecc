"""FedSpeed: FedDyn with gradients from the worst point nearby (Sun, Shen, Huang, Ding, Tao; ICLR 2023)."""

from typing import Any

from lightning_fed.federation.checks.settings import listed_rules
from lightning_fed.federation.steps.rules import LocalRule, SharpnessAwareRule
from lightning_fed.strategies.drift.feddyn import FedDynStrategy


class FedSpeedStrategy(FedDynStrategy):
    """``g <- (1 - share) g(y) + share g(y + rho g / ||g||)`` on the same minibatch, then FedDyn's two terms.

    The paper's lambda is ``1 / alpha``, its alpha our ``share``. Like the authors' code, and unlike a mean over the
    cohort alone, the server's state is the mean over all N clients: the other one does not settle if few take part.

    Args:
        rho: SAM perturbation radius. 0.1 is the default of the authors' code.
        share: weight of the SAM gradient; 1 in the authors' code.
        alpha: see :class:`~lightning_fed.strategies.drift.feddyn.FedDynStrategy`.
        local_rule: additional rules that modify the local step.
        **server: see :class:`~lightning_fed.strategies.server.server.ServerStrategy`.
    """

    supports_secure_aggregation = True

    def __init__(
        self,
        rho: float = 0.1,
        share: float = 1.0,
        alpha: float = 0.1,
        local_rule: LocalRule | list[LocalRule] | None = None,
        **server: Any,
    ) -> None:
        super().__init__(alpha, local_rule=[SharpnessAwareRule(rho, share=share), *listed_rules(local_rule)], **server)
