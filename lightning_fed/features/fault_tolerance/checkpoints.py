"""With shared data the leader saves alone, and otherwise each site does."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from lightning_fed._lightning import LightningModule, Trainer
from lightning_fed.features.sites.checkpoints import SiteCheckpointing
from lightning_fed.features.sites.folders import folder_of_site
from lightning_fed.federation.checkpoints.disks import Disk
from lightning_fed.federation.checkpoints.manifest import newest_complete_checkpoint
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.trainer.checkpointing import Checkpointing


class PeerDisk(Disk):
    @staticmethod
    def find(federation: Federation, folder: Path) -> Disk:
        ranks, hosts = federation.ranks, [federation.exchange.host]
        if ranks.are_sites:
            return Disk(ranks.site.is_global_zero, ranks.site.is_global_zero, hosts, is_part=True)
        return Disk(leads := ranks.is_global_zero, True, hosts, is_idle=not leads)


class PeerCheckpointing(Checkpointing):
    def _add_entries(self, checkpoint: dict[str, Any], module: LightningModule) -> None:
        if self.federation.peers is not None:
            self.fit.folders.take_over()
        super()._add_entries(checkpoint, module)


class LeaderCheckpointing(PeerCheckpointing):
    def choose(self, trainer: Trainer, wanted: Path | None, may_join: bool = False) -> Path | None:
        return wanted

    def _deletes(self, path: Path) -> bool:
        return self.federation.ranks.is_global_zero


class PeerSiteCheckpointing(PeerCheckpointing, SiteCheckpointing):
    def choose(self, trainer: Trainer, wanted: Path | None, may_join: bool = False) -> Path | None:
        if wanted is None or trainer.state.fn != "fit":
            return wanted
        folder = folder_of_site(wanted.parent, self.federation.exchange.host, claims=False)
        return wanted if folder == wanted.parent else newest_complete_checkpoint(folder)
