"""Selected by ``data="own"``. A single rank simulates the sites."""

from __future__ import annotations

from lightning_fed.features.sites.checkpoints import SiteCheckpointing, SiteWriter
from lightning_fed.features.sites.connection import SiteConnection
from lightning_fed.features.sites.consensus import SiteConsensus
from lightning_fed.features.sites.data import OwnDataLoading, SiteDataLoading, SiteSources
from lightning_fed.features.sites.evaluation import SiteEvaluation, SiteLoaders, SiteResults
from lightning_fed.features.sites.extension import Sites
from lightning_fed.features.sites.setup import SiteSetup
from lightning_fed.features.sites.step_saves import StepSaves
from lightning_fed.features.sites.step_stops import StepStops
from lightning_fed.features.sites.stopping import SiteStop
from lightning_fed.federation.extension import Extension
from lightning_fed.federation.strategy import FederatedStrategy


def configure(strategy: FederatedStrategy) -> None:
    strategy._counts_clients = False  # each site is one
    if strategy.federation.policy.cross_evaluate:
        raise ValueError("cross_evaluate=True needs all clients' data on every rank. Remove it with data='own'.")


def overrides(strategy: FederatedStrategy) -> list[type]:
    if strategy.world_size == 1:
        return [SiteConnection, OwnDataLoading]
    training = SiteConnection, SiteDataLoading, SiteSources, SiteSetup, SiteConsensus
    return [*training, SiteLoaders, SiteEvaluation, SiteResults, SiteCheckpointing, SiteWriter]


def extensions(strategy: FederatedStrategy) -> list[Extension]:
    if strategy.world_size == 1:
        return []
    federation = strategy.federation
    sites = federation.class_for(Sites)(federation, strategy.fit)
    return [sites, SiteStop(federation), StepStops(federation), StepSaves(federation)]
