"""How sites agree on their initial model, and restore their clients."""

from __future__ import annotations

import warnings

from torch import Tensor

from lightning_fed._lightning import LightningModule, Trainer
from lightning_fed.features.sites.changes.resizing import adapt_to_sizes
from lightning_fed.features.sites.changes.site_changes import shared_tensors
from lightning_fed.features.sites.checkpoints import SiteCheckpointing
from lightning_fed.features.sites.settings import compare_own_choices, compare_schedules
from lightning_fed.federation.checkpoints.restoring import restore_clients
from lightning_fed.federation.checkpoints.resuming import FederationCheckpoint
from lightning_fed.federation.module.initial_model import broadcast_differences
from lightning_fed.federation.trainer.client_setup import ClientSetup
from lightning_fed.federation.trainer.strategy_hooks import StrategyHooks

LOCAL = "To keep each site's own buffers, such as class weights, set float_buffers='local' or use persistent=False."


class SiteSetup(ClientSetup):
    _checkpointing: SiteCheckpointing

    def _common_tensors(self, module: LightningModule) -> dict[str, Tensor]:
        return shared_tensors(module, self.federation)

    def _continues(self, module: LightningModule) -> bool:
        return super()._continues(module) or self.fit.has_clients_of(module)

    def _agree_on_checkpoint(self, module: LightningModule) -> None:
        self._checkpointing.resume = self._checkpointing.sites.admit(self._checkpointing.resume, module)
        super()._agree_on_checkpoint(module)

    def _start_alike(self, module: LightningModule, fitting: bool, resumes: bool) -> None:
        broadcast_differences(dict([*module.named_parameters(), *module.named_buffers()]), self.federation.ranks.site)
        if fitting and not resumes:  # else a frozen momentum teacher is the site's own
            self._start_like_others(module)

    def _start_like_others(self, module: LightningModule) -> None:
        replaced = broadcast_differences(self._common_tensors(module), self.federation.ranks)
        if names := [name for name, _ in module.named_buffers() if name in replaced]:
            warnings.warn(f"The buffers {names[:5]} differ between sites, and all use site 0's. {LOCAL}", stacklevel=2)

    def _compare_training(self, trainer: Trainer) -> None:
        super()._compare_training(trainer)
        compare_schedules(self.federation, trainer.lr_scheduler_configs)
        compare_own_choices(self.federation, trainer)

    def _restore_clients(self, strategy: StrategyHooks, saved: FederationCheckpoint, fitting: bool) -> None:
        federation, sites, module = self.federation, self._checkpointing.sites, strategy._connected_module

        def share() -> None:
            if fitting:
                sites.share_state()
            if not federation.ranks.is_elastic:
                federation.consensus.refresh()  # at all sites, since any may have written into it

        self._saved_columns = None if sites.is_new else saved.columns()
        strategy._begin(module)
        sites.describe_clients(saved)
        restore_clients(saved, federation, fitting, self.fit.begin_algorithm, share)
        if fitting and module.trainer.train_dataloader is not None:  # a `setup` hook has loaded it
            adapt_to_sizes(saved, federation, federation.sampler.rounds_per_epoch)
