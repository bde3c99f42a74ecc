"""DFedSAM and DFedSAM-MGS (Shi, Shen, Wei, Sun, Yuan, Wang, Tao; ICML 2023)."""

from __future__ import annotations

from typing import Any

from lightning_fed.federation.checks.settings import listed_rules
from lightning_fed.federation.steps.rules import LocalRule, SharpnessAwareRule
from lightning_fed.strategies.gossip.gossip import GossipStrategy
from lightning_fed.topology import Topology, TopologyName


class DFedSAMStrategy(GossipStrategy):
    """SAM at every local step, then Q gossip steps (Algorithm 1; Q > 1 is DFedSAM-MGS).

    In each round, client i starts from its own model, ``y_i = x_i``. g is the gradient of its minibatch, lr the
    learning rate of the module's optimizer (here SGD), and w the mixing matrix of the ``topology``::

        at each local step:
            e    = rho g(y_i) / ||g(y_i)||      one norm over all parameters
            y_i <- y_i - lr g(y_i + e)          on the same minibatch
        then gossip_steps times:
            y_i <- sum_j w_ij y_j               all clients at once
        x_i <- y_i

    Args:
        topology: the communication topology, or the short name of a topology that needs no arguments.
        rho: SAM perturbation radius. 0.05 is the default of the SAM paper (Foret et al. 2021); tune it.
        gossip_steps: Q, the number of gossip steps per round; communication grows in proportion.
        local_rule: additional rules that modify the local step.
        **federation: see :class:`~lightning_fed.federation.strategy.FederatedStrategy`.

    Raises:
        ValueError: if a setting is out of range, or the topology is not connected or not doubly stochastic.
    """

    supports_sharding = True

    def __init__(
        self,
        topology: Topology | TopologyName = "ring",
        rho: float = 0.05,
        gossip_steps: int = 1,
        local_rule: LocalRule | list[LocalRule] | None = None,
        **federation: Any,
    ) -> None:
        rules = [SharpnessAwareRule(rho), *listed_rules(local_rule)]
        super().__init__(topology=topology, gossip_steps=gossip_steps, local_rule=rules, **federation)
