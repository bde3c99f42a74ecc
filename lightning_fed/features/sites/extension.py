"""The extension for ``data="own"``: each site has its own checkpoint folder, evaluation loaders and metrics."""

from __future__ import annotations

import atexit
import os
import warnings
import zlib
from collections.abc import Callable
from contextlib import ExitStack
from fnmatch import fnmatchcase
from typing import Any, cast

from torchmetrics import Metric

from lightning_fed._lightning import Trainer, TrainerFn
from lightning_fed._lightning.patches import Patch, Patches
from lightning_fed.features.sites.evaluation import SiteEvaluation
from lightning_fed.features.sites.evaluation_loop import SiteEvaluationLoop
from lightning_fed.features.sites.groups import SiteStart
from lightning_fed.features.sites.logs import SiteLogs
from lightning_fed.features.sites.metrics_file import MetricsFile
from lightning_fed.features.sites.step_settings import StepSettings
from lightning_fed.features.sites.subgroups import abort_groups
from lightning_fed.federation.checkpoints.folders import saving_callbacks
from lightning_fed.federation.exchange.ranks import metrics_within
from lightning_fed.federation.extension import Extension
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.fit import Fit
from lightning_fed.federation.plan.sources.state import digest
from lightning_fed.federation.steps.local_step import LocalStep
from lightning_fed.watched_metrics import SiteMeanWarning, watch_compute


class Sites(Extension):
    """Serves one Trainer call at a site.

    Args:
        federation: of the call.
        fit: its other parts.
    """

    def __init__(self, federation: Federation, fit: Fit) -> None:
        self.federation, self._fit = federation, fit
        self._has_trained = False  # in this epoch

    def setup(self, trainer: Trainer, patches: Patches) -> None:
        module, ranks = trainer.lightning_module, self.federation.ranks
        atexit.unregister(abort_groups)  # the program has recovered from an earlier failure
        self._logs = SiteLogs(self.federation, module, "training")
        patches.enter_context(metrics_within(ranks.site))
        self._means = SiteMeanWarning(applies=len({*ranks.site_of}) > 1)
        patches.enter_context(watch_compute(self._notice_metric, with_empty=True))
        patches.wrap_hook(module, "on_train_epoch_end", self._end_training_epoch)
        if not trainer.predicting:
            SiteEvaluationLoop(self.federation, trainer, patches).install()
        for hook in ("on_validation_epoch_end", "on_test_epoch_end"):
            patches.wrap_hook(module, hook, self._end_evaluation)
        if ranks.site.is_global_zero and not trainer.fast_dev_run:  # type: ignore[attr-defined]
            patches.wrap(trainer._logger_connector, "log_metrics", MetricsFile(self.federation, trainer).log_metrics)
        for callback in saving_callbacks(trainer):
            patches.wrap(callback, "setup", self._keep_own_folder)

    def start_training(self, local: LocalStep, stack: ExitStack) -> None:
        self._step_logs, self._step_settings = local.logs, StepSettings(local)
        optimization = local.module.trainer.fit_loop.epoch_loop.automatic_optimization
        stack.enter_context(Patches()).wrap(optimization, "run", self._step_settings.run_step)

    def start_round(self) -> None:
        self._step_settings.record()

    def end_batch(self) -> None:
        self._has_trained |= bool(self.federation.position.joint_batch.parts)
        self._step_settings.compare()

    def end_epoch(self, trainer: Trainer) -> None:
        """Log what the steps of all sites have logged."""
        federation = self.federation
        samples = sum(len(federation.shards[client]) for client in federation.exchange.clients)
        samples *= federation.ranks.site.is_global_zero
        has_missed = federation.position.first_round >= max(federation.round, 1) and not self._has_trained
        self._logs.publish(self._step_logs, samples, samples, has_missed_epoch=has_missed)

    def on_exception(self, exception: BaseException) -> None:
        ranks = self.federation.ranks
        if ranks.replicas is not None and ranks.device.type == "cuda":
            # The site's other ranks may be in an NCCL collective, and the launcher acts only when a process has ended.
            atexit.register(abort_groups)
        self._report_failure(exception)

    def _report_failure(self, exception: BaseException) -> None:
        self.federation.class_for(SiteStart).report_failure(self.federation.ranks, exception)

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
        self._combine(self._logs, contributes=self._has_trained and self.federation.local_privacy is None)
        self._has_trained = False

    def _end_evaluation(self, hook: Callable[[], None]) -> None:
        hook()
        self._means.check_names(self._combine(self._evaluation_logs))
        if self._logs.module.trainer.state.fn != TrainerFn.FITTING and self.federation.policy.evaluate != "personal":
            self._compare_models()

    @property
    def _evaluation_logs(self) -> SiteLogs:
        return cast(SiteEvaluation, self._fit.evaluation).sites

    def _notice_metric(self, metric: Metric) -> None:
        trainer = self._logs.module.trainer
        is_evaluating = (trainer.evaluating or trainer.sanity_checking) and "evaluation" in vars(self._fit)
        logs = self._evaluation_logs if is_evaluating else self._logs
        if not (metric.update_called or logs.pool.keeps_earlier):  # only an epoch's hooks pool a site's empty sums
            return
        if not (metric.sync_on_compute and logs.pool.add(metric)) and metric.update_called:
            self._means.check_metric(metric)

    def _combine(self, logs: SiteLogs, contributes: bool = True) -> list[str]:
        """Combine the logs of hooks, and return the names that were averaged although their values differ."""
        averaged = logs.combine_hooks(contributes)
        if (unpooled := logs.pool.clear()) and (averaged or self.federation.policy.evaluate != "consensus"):
            self._means.warn(unpooled[0], "To pool it, log the unchanged result of its compute() at the epoch's end.")
        return averaged

    def _compare_models(self) -> None:
        """Warn if the sites' calls of ``validate`` or ``test`` have evaluated different global models."""
        own = self.federation.policy.own_parameters
        trained = {name: each for name, each in self._logs.module.named_parameters() if each.requires_grad}
        shared = [digest(each) for name, each in trained.items() if not any(fnmatchcase(name, p) for p in own)]
        checksum = zlib.crc32("".join(shared).encode())
        if len({*self.federation.ranks.gather_sites("model", checksum).values()}) > 1:
            warnings.warn(
                "The sites have evaluated different models, and the results are the mean over them. Make the same "
                "calls in the same order at every site, with checkpoints of the same round.",
                stacklevel=1,
            )
