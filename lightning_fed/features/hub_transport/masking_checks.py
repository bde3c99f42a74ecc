"""Rejects the strategies and runs in which a masked sum would not hide each site's update."""

from __future__ import annotations

from importlib.util import find_spec
from typing import Any

import numpy as np

from lightning_fed._lightning import Trainer, TrainerFn
from lightning_fed.federation.extension import Extension
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.plan.layout import Layout
from lightning_fed.federation.plan.step_counts import certain_rounds
from lightning_fed.federation.strategy import FederatedStrategy

MAX_CHECKED_ROUNDS = 10_000


def count_sites(layout: Layout, clients: np.ndarray) -> int:
    """How many sites have at least one of these clients."""
    starts = [layout.clients_of(site).start for site in range(layout.num_hosts)]
    return len(np.unique(np.searchsorted(starts, clients, side="right")))


class CohortCheck(Extension):
    """Rejects a fit whose planned cohorts lie at too few sites. The exchange checks every sum again."""

    def __init__(self, federation: Federation, trainer: Trainer) -> None:
        self.federation, self.trainer, self._has_checked = federation, trainer, False

    def start_round(self) -> None:
        federation, trainer = self.federation, self.trainer
        if self._has_checked or federation.participation.looks:
            return
        self._has_checked, first = True, federation.round
        rule: Any = getattr(federation.algorithm, "client_weights", None)
        are_known = vars(type(rule)).get("_depends_on_data_only", False)
        if federation.num_clients == federation.layout.num_hosts and not are_known:
            return
        end = certain_rounds(trainer, federation.sampler)
        may_reload = vars(trainer)["reload_dataloaders_every_n_epochs"]
        for round in range(first, min(max(end, first + 1), first + MAX_CHECKED_ROUNDS)):
            cohort = np.sort(federation.participation.cohort(round, federation.num_trained, federation.seed))
            if (count := count_sites(federation.layout, cohort)) in (1, 2):
                raise ValueError(
                    f"secure_aggregation=True needs three sites in every sum, but the clients of round {round} are at "
                    f"{count}. Raise cohort_size above the number of clients of the two largest sites."
                )
            are_known &= round == first or not may_reload  # later rounds may have other labels
            if count and are_known and count_sites(federation.layout, cohort[rule.of(cohort, federation) > 0]) < 3:
                raise ValueError(
                    f"secure_aggregation=True needs three sites in every sum, but weighting={rule!r} gives all except "
                    f"one or two a weight of 0 in round {round}. Change its settings, or use weighting='samples'."
                )


def check_masked_strategy(strategy: FederatedStrategy) -> None:
    """Raise a ValueError unless the strategy declares that it needs only one sum of the updates."""
    name = type(strategy).__name__
    if not strategy.declares("supports_secure_aggregation"):
        raise ValueError(
            f"secure_aggregation=True reveals only one sum of the sites' updates per round, and {name} does not "
            "declare that this is all it needs (supports_secure_aggregation). Gossip, compression and rules that read "
            "single updates need more. Use a strategy from docs/guides/secure-aggregation.md, such as FedAvg."
        )
    federation = strategy.federation
    differs = federation.client_options.changes_work or federation.participation.plans_local_work
    needs_equal_steps = getattr(strategy, "supports_secure_aggregation", None) == "equal_steps"
    if needs_equal_steps and (differs or not federation.policy.local_steps):
        raise ValueError(
            f"With secure_aggregation=True, {name} needs the same local_steps at all sites. Otherwise its two sums "
            "weight the updates differently, and can be solved for one of them. Set a common local_steps."
        )


def check_masked_run(strategy: FederatedStrategy) -> None:
    """Raise a ValueError if models would travel without masks, or in too small a sum. One process sends nothing."""
    if strategy.world_size == 1:
        return
    if strategy.federation.policy.data != "own":
        raise ValueError("secure_aggregation=True masks the updates of sites. Set data='own', or use one process.")
    count = min(getattr(strategy, "cohort_size", strategy.num_clients), strategy.layout.num_hosts)
    if count < 3 and strategy._connected_module.trainer.state.fn == TrainerFn.FITTING:
        raise ValueError(
            f"secure_aggregation=True needs three sites in every round, but this run has {count}: of two, each can "
            "subtract its own update from the sum. Add sites, or raise cohort_size."
        )
    if not find_spec("cryptography"):
        raise ImportError("secure_aggregation=True needs cryptography: run `pip install 'lightning_fed[hub]'`.")
