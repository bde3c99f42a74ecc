"""The extension for ``data="own"``: each site has its own checkpoint folder, evaluation loaders and metrics."""

from __future__ import annotations

import atexit
import os
import warnings
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from typing import Any

from torchmetrics import Metric

from lightning_fed._lightning import CombinedLoader, Trainer, sized_len
from lightning_fed._lightning.patches import Patch, Patches
from lightning_fed.federation.checkpoints.disks import folder_of_site
from lightning_fed.federation.checkpoints.durable_files import path_of
from lightning_fed.federation.checkpoints.folders import saves, saving_callbacks
from lightning_fed.federation.exchange.process_groups import abort_groups
from lightning_fed.federation.exchange.ranks import Ranks
from lightning_fed.federation.extension import Extension
from lightning_fed.federation.extensions.sites.failures import failure_of, name_failed_site
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.launch.agreement import refuse, require_agreement
from lightning_fed.federation.rounds.site_logs import SiteLogs
from lightning_fed.federation.steps.local_step import LocalStep


class Sites(Extension):
    """Serves one Trainer call at a site.

    Args:
        federation: of the call.
        evaluation_logs: returns what combines the sites' evaluation metrics.
    """

    def __init__(self, federation: Federation, evaluation_logs: Callable[[], SiteLogs]) -> None:
        self.federation, self._evaluation_logs = federation, evaluation_logs
        self._has_trained = False  # in this epoch

    def setup(self, trainer: Trainer, patches: Patches) -> None:
        module, ranks = trainer.lightning_module, self.federation.ranks
        atexit.unregister(abort_groups)  # the program has recovered from an earlier failure
        self._logs = SiteLogs(ranks, module, "training")
        patches.enter_context(metrics_within(ranks.site))
        patches.wrap(module, "on_train_epoch_end", self._end_training_epoch)
        for hook in ("on_validation_epoch_end", "on_test_epoch_end"):
            patches.wrap(module, hook, self._end_evaluation)
        for loop in (trainer.fit_loop.epoch_loop.val_loop, trainer.validate_loop, trainer.test_loop):
            patches.wrap(loop._data_source, "dataloader", self._checked_loaders)
        for callback in saving_callbacks(trainer):
            patches.wrap(callback, "setup", self._keep_own_folder)

    def start_training(self, local: LocalStep, stack: ExitStack) -> None:
        self._step_logs = local.logs

    def end_batch(self) -> None:
        self._has_trained |= bool(self.federation.joint_batch.parts)

    def end_epoch(self, trainer: Trainer) -> None:
        """Log what the steps of all sites have logged."""
        federation = self.federation
        samples = sum(len(federation.shards[client]) for client in federation.exchange.clients)
        samples *= federation.ranks.site.is_global_zero
        self._logs.publish(self._step_logs, samples, samples)

    def on_exception(self, exception: BaseException) -> None:
        ranks = self.federation.ranks
        if ranks.replicas is not None and ranks.device.type == "cuda":
            # The site's other ranks may be in an NCCL collective, and the launcher acts only when a process has ended.
            atexit.register(abort_groups)
        self._report_failure(exception)

    def _report_failure(self, exception: BaseException) -> None:
        name_failed_site(self.federation.ranks, exception)

    def _keep_own_folder(self, setup: Any, trainer: Trainer, *args: Any, **kwargs: Any) -> None:
        """Set up a ``ModelCheckpoint``, for which Lightning would broadcast the folder of rank 0."""
        callback, ranks = setup.__self__, self.federation.ranks
        is_default = callback.dirpath is None
        with Patch(trainer.strategy, "broadcast", lambda value, src=0: value):
            setup(trainer, *args, **kwargs)
        # Below the site's own root, the logger's name and version are those of rank 0, the only rank that logs.
        root = str(next((logger.save_dir for logger in trainer.loggers[:1]), None) or trainer.default_root_dir)
        below = ranks.gather_plain(str(callback.dirpath).removeprefix(root).lstrip("/") if is_default else "")[0]
        if is_default and below:
            callback.dirpath = os.path.join(root, below)

    def _end_training_epoch(self, hook: Callable[[], None]) -> None:
        """The module's hook is the last one before callbacks read what they monitor."""
        try:
            hook()
        except Exception as error:
            if self._has_trained:
                raise
            # Hooks often stack the outputs of the epoch's steps. It still runs, since it may also step a scheduler.
            warnings.warn(f"Ignoring {error!r} of on_train_epoch_end at a site that took no step.", stacklevel=2)
        self._logs.combine_hooks(contributes=self._has_trained and self.federation.local_privacy is None)
        self._has_trained = False

    def _end_evaluation(self, hook: Callable[[], None]) -> None:
        hook()
        self._evaluation_logs().combine_hooks()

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


class FaultTolerantSites(Sites):
    """Sites with ``on_peer_loss="drop"``, which cannot rely on collective calls with the others."""

    def end_training(self, trainer: Trainer) -> None:
        """Warn if this site's best checkpoint is not that of the others."""
        mine = [os.path.basename(each.best_model_path) for each in saving_callbacks(trainer) if each.monitor]
        sites = self.federation.ranks.gather_sites("best", mine)
        if any(theirs != mine for theirs in sites.values()):
            warnings.warn(
                f"The sites' best checkpoints differ ({sites}), so ckpt_path='best' loads different models. Either a "
                "site has missed rounds, or the monitored value is a step value, which is each site's own.",
                stacklevel=2,
            )

    def _report_failure(self, exception: BaseException) -> None:
        if (peers := self.federation.peers) is not None and not peers.has_started:
            with suppress(RuntimeError):  # the store may be gone
                peers.object_to(failure_of(self.federation.ranks, exception))

    def _keep_own_folder(self, setup: Any, trainer: Trainer, *args: Any, **kwargs: Any) -> None:
        setup(trainer, *args, **kwargs)
        if saves(callback := setup.__self__):
            claim = partial(folder_of_site, path_of(callback.dirpath), self.federation.exchange.host, claims=True)
            callback.dirpath = self.federation.ranks.site.of_first(lambda: str(claim()))


def metrics_within(site: Ranks) -> Patch:
    """Inside, torchmetrics synchronizes a metric's state, which may list each sample, only within the site."""
    sync = Metric.sync

    def sync_within_site(
        self: Metric, dist_sync_fn: Any = None, process_group: Any = None, *args: Any, **kwargs: Any
    ) -> None:
        if site.world_size > 1:
            sync(self, dist_sync_fn, site.group, *args, **kwargs)

    return Patch(Metric, "sync", sync_within_site)
