"""Ranks that belong to sites."""

from __future__ import annotations

from collections.abc import Sequence

from lightning_fed.features.sites.subgroups import SiteGroups
from lightning_fed.federation.clients.logs import ClientLogs
from lightning_fed.federation.exchange.ranks import Ranks
from lightning_fed.hub.membership import site_name


class SiteRanks(Ranks):
    are_sites = True

    def divide_into_sites(self, site_of: Sequence[int], groups: SiteGroups | None) -> None:
        """Make the ranks members of sites; ``groups`` are those of this rank's site."""
        group, relay = groups or (None, None)
        first, size = site_of.index(site_of[self.global_rank]), site_of.count(site_of[self.global_rank])
        self.site_of, self.replicas = site_of, group if size > 1 else None
        self._site = Ranks(self.global_rank - first, size, self.device, group=group, relay=relay)

    def name(self, rank: int) -> str:
        return f"{site_name(self.site_of[rank])} (rank {rank})"

    @property
    def host_name(self) -> str:
        return site_name(self.site_of[self.global_rank])

    def publish_training_logs(self, logs: ClientLogs) -> None:
        """The extension has published them, with each site's values."""
