"""The training data of a site: all of its loader, read by the site's client."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
from torch.utils.data import DataLoader, Subset

from lightning_fed._lightning import Trainer
from lightning_fed.data.client_loaders import ClientLoaders
from lightning_fed.features.sites.changes.resizing import adapt_to_sizes
from lightning_fed.federation.checkpoints.resuming import FederationCheckpoint
from lightning_fed.federation.data.data_checks import require_same_classes
from lightning_fed.federation.data.training_data import SourceSetup
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.launch.agreement import SAME_PROGRAM
from lightning_fed.federation.plan.loader import batching_of, is_indexed, loading_of
from lightning_fed.federation.plan.local_work import LocalWork
from lightning_fed.federation.plan.sources.feed import Feed
from lightning_fed.federation.plan.sources.loaders import is_partitioned, members_of
from lightning_fed.federation.plan.sources.sizes import ABSENT, Size
from lightning_fed.federation.plan.task_sampler import TaskSampler
from lightning_fed.federation.rounds.evaluation_data import HostedLoaders
from lightning_fed.federation.trainer.data_loading import DataLoading
from lightning_fed.hub.membership import site_name


class OwnDataLoading(DataLoading):
    def _training_data(self, loader: object, joins: bool = False) -> Any:
        return site_loaders(super()._training_data(loader, joins), self.federation)

    def _clients_loaders(self, loader: object) -> HostedLoaders | None:
        return super()._clients_loaders(loader) if isinstance(loader, (ClientLoaders, HostedLoaders)) else None


class SiteDataLoading(OwnDataLoading):
    _fix_of_plans = SAME_PROGRAM

    def _client_ids(self, loader: object) -> None:
        return None

    def _resume(self, saved: FederationCheckpoint, settings: dict[str, Any], rounds: int, trainer: Trainer) -> None:
        if self._reloads_since(saved, trainer) >= 0:  # else Lightning replaces this loader before training
            adapt_to_sizes(saved, self.federation, rounds)
            self.resumed = None
        super()._resume(saved, settings, rounds, trainer)

    def settings(self, work: LocalWork, rounds: int) -> dict[str, Any]:
        own = "batch_size", "minibatches per client", "ranks per loader"
        return {name: value for name, value in super().settings(work, rounds).items() if name not in own}


class SiteSources(SourceSetup):
    _may_grow = True

    def _sizes(self, measure_all: Callable[[], list[Size]], feeds: list[Feed]) -> list[Size]:
        ranks = self.federation.ranks
        mine = self._of_ranks(measure_all)[0 if ranks.is_elastic else ranks.global_rank]
        require_same_classes(self.federation, feeds[0].source.loader)
        return sizes_of_sites(self.federation, mine)


def site_loaders(data: Any, federation: Federation) -> Any:
    """A site's training data as the loader of its client; ``ClientLoaders`` already has one for each.

    Raises:
        ValueError: if a site has several clients but one loader.
    """
    if any(isinstance(member, ClientLoaders) for member in members_of(data)):
        return data
    if federation.num_clients > (sites := federation.layout.num_hosts):
        raise ValueError(
            f"With data='own' each site is one client, but num_clients={federation.num_clients} and this run has "
            f"{sites} {'sites' if sites > 1 else 'site'}. Remove num_clients, start one process per site "
            "(docs/guides/sites.md), or pass ClientLoaders to simulate the sites."
        )
    if is_partitioned(data) and is_indexed(data):
        data = without_held_out(data)
    return ClientLoaders(lambda client: data)


def without_held_out(loader: DataLoader[Any]) -> DataLoader[Any]:
    """The loader of a partitioned dataset, restricted to the samples that its clients train on."""
    dataset: Any = loader.dataset
    samples = np.unique(np.concatenate(dataset.client_indices))
    if len(samples) == len(dataset):
        return loader
    batch_size, shuffle, drop_last = batching_of(loader)
    subset, options = Subset(dataset, samples.tolist()), loading_of(loader)
    return DataLoader(subset, batch_size, shuffle, collate_fn=loader.collate_fn, drop_last=drop_last, **options)


def sizes_of_sites(federation: Federation, mine: list[Size]) -> list[Size]:
    """The size of every client's data, from those of this site's clients; a collective call.

    Raises:
        ValueError: if the ranks of this site have different amounts of data.
    """
    ranks, layout, peers = federation.ranks, federation.layout, federation.peers
    within = ranks.site.gather_plain(mine)
    wrong = "" if all(sizes == mine for sizes in within) else (
        f"The ranks of {site_name(federation.exchange.host)} have different training data "
        f"({[sizes[0]['samples'] for sizes in within]} samples), but they train one client together. Give each of them "
        f"all of the site's data, or make each rank a site with num_clients={ranks.world_size}."
    )  # fmt: skip
    if wrong := next(filter(None, ranks.gather_plain(wrong)), ""):
        federation.ranks.refuse(wrong)

    def from_store() -> dict[int, Any]:
        assert peers is not None
        peers.publish("sizes", mine)
        peers.await_others()
        # After a reload, the store may still hold a slower site's earlier sizes. MoDeST's sites do not need them.
        earlier = vars(federation).get("sampler")
        meets = peers.has_started and earlier is not None and not isinstance(earlier, TaskSampler)
        present = peers.gather_sites("sizes", mine) if meets else {}
        return peers.published("sizes") | present

    sizes = ranks.site.of_first(from_store) if ranks.is_elastic else ranks.gather_sites("sizes", mine)
    hosts = range(layout.num_hosts)
    return [size for site in hosts for size in sizes.get(site, [ABSENT] * len(layout.clients_of(site)))]
