"""Ranks that belong to sites."""

from __future__ import annotations

import os
import traceback
from collections.abc import Sequence

from lightning_fed.features.sites.subgroups import SiteGroups
from lightning_fed.federation.clients.logs import ClientLogs
from lightning_fed.federation.exchange.ranks import Ranks
from lightning_fed.hub.membership import site_name

STAGES = {
    "lightning_fed.files": "reading its data",
    "lightning_fed.data": "reading its data",
    "lightning_fed.federation.checkpoints": "reading or writing a checkpoint",
}


def stage_of(error: BaseException) -> str:
    """What the site was doing, as far as the raising module tells."""
    modules = [frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_tb(error.__traceback__)]
    stages = [stage for module in modules for package, stage in STAGES.items() if module.startswith(package)]
    return f" while {stages[-1]}" if stages else ""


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

    @staticmethod
    def describe(error: BaseException) -> str:
        """Without its message, which may quote data."""
        reason = f" ({os.strerror(error.errno)})" if isinstance(error, OSError) and error.errno else ""
        return f"{type(error).__name__}{reason}{stage_of(error)}; see its output."

    def publish_training_logs(self, logs: ClientLogs) -> None:
        """The extension has published them, with each site's values."""
