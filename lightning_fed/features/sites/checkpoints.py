"""Each site saves its own state, and sites may join or leave between two runs."""

from __future__ import annotations

import copy
from collections.abc import Callable, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any

from lightning_fed._lightning import LightningModule, Trainer, TrainerFn
from lightning_fed.features.sites.changes.matching import SITES_KEY, roster_names
from lightning_fed.features.sites.changes.resizing import adapt_trainer
from lightning_fed.features.sites.changes.scores import forget_scores
from lightning_fed.features.sites.changes.site_changes import SiteChanges, may_change_sites, shared_tensors
from lightning_fed.features.sites.common_folder import SITE_ENTRIES, differing_entries, put_entries
from lightning_fed.federation.checkpoints.client_models import ClientModels
from lightning_fed.federation.checkpoints.resuming import FederationCheckpoint
from lightning_fed.federation.checkpoints.saving import KEY, CheckpointWriter, Files, block_name
from lightning_fed.federation.checkpoints.single_file import is_missing
from lightning_fed.federation.exchange.ranks import Ranks
from lightning_fed.federation.trainer.checkpointing import Checkpointing, Saving


class SiteCheckpointing(Checkpointing):
    @cached_property
    def sites(self) -> SiteChanges:
        return SiteChanges(self.federation)

    @property
    def readers(self) -> Ranks:
        return self.sites.readers

    def _add_entries(self, checkpoint: dict[str, Any], module: LightningModule) -> None:
        super()._add_entries(checkpoint, module)
        checkpoint[SITES_KEY] = {"names": roster_names(), "is_resized": self.federation.position.is_resized}

    def choose(self, trainer: Trainer, wanted: Path | None, may_join: bool = False) -> Path | None:
        return super().choose(trainer, wanted, trainer.state.fn == "fit" and may_change_sites(self.federation))

    def start_resuming(self, trainer: Trainer, path: Any, read: Callable[[Any], None]) -> None:
        self.sites = SiteChanges(self.federation, len({*self.federation.ranks.gather_plain(bool(path))}) > 1)
        read(path)
        self.resume = self.sites.match(self.resume)
        if self.sites.is_new and trainer.state.fn == TrainerFn.FITTING:
            trainer._checkpoint_connector._loaded_checkpoint = {}  # another site's, in a common folder

    def open(self, strategy: Saving, checkpoint: dict[str, Any], *args: Any, **kwargs: Any) -> None:
        super().open(strategy, checkpoint, *args, **kwargs)
        federation, resume, trainer = self.federation, self.resume, strategy._connected_module.trainer
        if resume is None or not federation.ranks.are_sites:  # the ranks may not have started
            return
        fitting = trainer.state.fn == TrainerFn.FITTING
        is_named = len(resume.header["blocks"]) > 1 and checkpoint.get(SITES_KEY, {}).get("names")
        has_clients = fitting or is_named or federation.policy.evaluate != "consensus"
        client = self.sites.identify(resume, checkpoint) if has_clients else federation.exchange.clients.start
        resume.is_of_another_site = resume.header["blocks"][0][0] != client
        if not resume.is_of_another_site or client is None or resume.restarts_clients:
            return
        stop = dict(resume.header["blocks"]).get(client)
        if resume.header.get(SITE_ENTRIES) and stop and not is_missing(resume.directory):
            self._take_entries(checkpoint, resume, block_name(client, stop))
        elif federation.policy.own_parameters or federation.policy.float_buffers == "local":
            self._take_personal_values(trainer.lightning_module, checkpoint, resume, client)

    def _take_entries(self, checkpoint: dict[str, Any], resume: FederationCheckpoint, file: str) -> None:
        entries = resume.load(file)[SITE_ENTRIES]
        put_entries(checkpoint, copy.deepcopy(entries))
        models = {"state_dict": dict(resume.weights), "current_model_state": dict(resume.unaveraged)}
        put_entries(models, copy.deepcopy(entries))
        resume.weights, resume.unaveraged = models.values()

    def _take_personal_values(
        self, module: LightningModule, checkpoint: dict[str, Any], resume: FederationCheckpoint, client: int
    ) -> None:
        """Take the personalized parameters and local buffers from the site's row, if the file has no site entries."""
        common = shared_tensors(module, self.federation)
        models = ClientModels(resume.path, personal=False, weights_only=resume.weights_only)
        personal = {name: value for name, value in models.get(client, {}).items() if name not in common}
        checkpoint["state_dict"].update(personal)
        resume.weights = resume.weights and resume.weights | personal

    def _warn_of_missing_clients(self, resume: FederationCheckpoint) -> None:
        """The other sites have theirs."""

    def end_resuming(self, trainer: Trainer) -> None:
        super().end_resuming(trainer)
        if self.federation.position.is_resized:
            adapt_trainer(trainer, self.federation, self.fit.patches)
        if self.sites.has_changed:
            forget_scores(trainer, self.fit.patches)


class SiteWriter(CheckpointWriter):
    _entries: Sequence[Any] | None = None  # see `common_folder.py`

    def write(self, checkpoint: dict[str, Any], *args: Any, **kwargs: Any) -> None:
        federation, ranks = self.federation, self.federation.ranks
        if ranks.are_sites and not ranks.is_elastic and self.disk.count < federation.layout.num_hosts:
            self._entries = differing_entries(checkpoint, ranks, self.disk)
        super().write(checkpoint, *args, **kwargs)

    def _contents(self, checkpoint: dict[str, Any]) -> Files:
        contents = super()._contents(checkpoint)
        if self._entries is not None:
            checkpoint[KEY][SITE_ENTRIES] = True
            for block in () if self.disk.is_writer else contents.values():
                block[SITE_ENTRIES] = self._entries
        return contents

    def _write_by_plugin(self, checkpoint: dict[str, Any], further: Files) -> None:
        federation, disk = self.federation, self.disk
        if federation.policy.secure_aggregation and disk.count < federation.layout.num_hosts:
            raise ValueError(
                "With a CheckpointIO plugin, sites that share a folder send each other their models, which "
                "secure_aggregation=True forbids. Give each site its own `dirpath`."
            )
        if 1 < disk.count < federation.layout.num_hosts:
            raise ValueError(
                "With a CheckpointIO plugin, sites must either all share the checkpoint folder or each have their own. "
                "Give each site its own `dirpath`."
            )
        super()._write_by_plugin(checkpoint, further)

    def _embed(self, header: dict[str, Any], contents: Files) -> None:
        if len(self.disk.hosts) == 1:
            header["files"] = contents
        else:
            super()._embed(header, contents)
