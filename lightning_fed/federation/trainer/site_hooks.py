"""What a site with its own data adds to Lightning's loops: checks of its loaders, and its epoch metrics."""

from __future__ import annotations

import os
import warnings
from collections.abc import Callable
from typing import Any

from lightning_fed._lightning import CombinedLoader, LightningModule, sized_len
from lightning_fed.federation.extensions.fault_tolerance.leaders_results import saving_callbacks
from lightning_fed.federation.fit import Fit
from lightning_fed.federation.launch.agreement import refuse, require_agreement
from lightning_fed.federation.rounds.site_logs import SiteLogs
from lightning_fed.federation.trainer.collectives import metrics_within


class SiteHooks:
    """Serves one Trainer call at a site.

    Args:
        fit: the parts of the engine that run it.
        module: the user's, in a Trainer.

    Attributes:
        has_trained: whether the site has taken a step in this epoch.
    """

    def __init__(self, fit: Fit, module: LightningModule) -> None:
        self.fit, self.federation, self.module = fit, fit.federation, module
        self.has_trained = False
        self._logs = SiteLogs(fit.federation.ranks, module, "training")

    def install(self) -> None:
        """Apply the patches for this Trainer call."""
        patches, module, trainer = self.fit.patches, self.module, self.module.trainer
        patches.enter_context(metrics_within(self.federation.ranks.site))
        patches.wrap(module, "on_train_epoch_end", self._end_training_epoch)
        for hook in ("on_validation_epoch_end", "on_test_epoch_end"):
            patches.wrap(module, hook, self._end_evaluation)
        for loop in (trainer.fit_loop.epoch_loop.val_loop, trainer.validate_loop, trainer.test_loop):
            patches.wrap(loop._data_source, "dataloader", self._checked_loaders)

    def publish_training(self) -> None:
        """Log what the steps of all sites have logged in this epoch; a collective call."""
        federation = self.federation
        samples = sum(len(federation.shards[client]) for client in federation.exchange.clients)
        samples *= federation.ranks.site.is_global_zero
        self._logs.publish(self.fit.joint_step.local.logs, samples, samples)

    def compare_best(self) -> None:
        """With fault tolerance, warn if this site's best checkpoint is not that of the others; a collective call."""
        mine = [
            os.path.basename(each.best_model_path) for each in saving_callbacks(self.module.trainer) if each.monitor
        ]
        sites = self.federation.ranks.gather_sites("best", mine)
        if any(theirs != mine for theirs in sites.values()):
            warnings.warn(
                f"The sites' best checkpoints differ ({sites}), so ckpt_path='best' loads different models. Either a "
                "site has missed rounds, or the monitored value is a step value, which is each site's own.",
                stacklevel=2,
            )

    def _end_training_epoch(self, hook: Callable[[], None]) -> None:
        """The module's hook is the last one before callbacks read what they monitor."""
        try:
            hook()
        except Exception as error:
            if self.has_trained:
                raise
            # Hooks often stack the outputs of the epoch's steps. It still runs, since it may also step a scheduler.
            warnings.warn(f"Ignoring {error!r} of on_train_epoch_end at a site that took no step.", stacklevel=2)
        self._logs.combine_hooks(contributes=self.has_trained and self.federation.local_privacy is None)
        self.has_trained = False

    def _end_evaluation(self, hook: Callable[[], None]) -> None:
        hook()
        self.fit.evaluation.sites.combine_hooks()

    def _checked_loaders(self, request: Callable[[], Any]) -> Any:
        """The user's evaluation loaders; a site with fewer, or with an empty one, would not take part in the mean."""
        data, ranks = request(), self.federation.ranks
        loaders = (data if isinstance(data, CombinedLoader) else CombinedLoader(data, "sequential")).flattened
        fix = "Pass the same number at every site."
        require_agreement(self.federation, "evaluation loaders", {"evaluation loaders": len(loaders)}, fix)
        empty = ranks.gather_plain([ranks.global_rank] if 0 in map(sized_len, loaders) else [])
        for rank in (rank for found in empty for rank in found):
            refuse(
                self.federation,
                f"{ranks.name(rank)} has an empty evaluation loader. Give every site data to evaluate on, or pass no "
                "such loader at any site.",
            )
        return data
