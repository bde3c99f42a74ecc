"""Adapts a Trainer's ``WandbLogger`` to a federation for the duration of one Trainer call."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Any

from lightning_fed._lightning import LightningModule, ModelCheckpoint, Trainer, TrainerFn, WandbLogger, rank_zero_only
from lightning_fed.features.wandb_logging.artifacts import with_client_files
from lightning_fed.features.wandb_logging.clients import client_table, is_private
from lightning_fed.features.wandb_logging.config import add_settings
from lightning_fed.features.wandb_logging.identity import RunIdentity, upcoming_checkpoint
from lightning_fed.federation.fit import Fit
from lightning_fed.federation.trainer.companion import Companion

ROUND, BYTES, TABLE = "fed/round", "fed/bytes_sent", "fed/clients"


class WandbLogging(Companion):
    """Continues one run, and adds settings, x-axes, a per-client table and complete artifacts to it.

    A failure causes one warning and does not end the fit.

    Args:
        fit: the parts of the engine that run the present fit.
    """

    trainer: Trainer
    _identity: RunIdentity

    def __init__(self, fit: Fit) -> None:
        super().__init__(fit)
        self.loggers: list[WandbLogger] = []
        self._failed: set[str] = set()
        self._defined: set[str] = set()
        self._is_open = self._owes_settings = False

    def _attach(self, trainer: Trainer) -> None:
        """Patch the loggers of a Trainer that has just been connected to the strategy."""
        super()._attach(trainer)
        loggers = [each for each in trainer.loggers if isinstance(each, WandbLogger)]
        # Mocks and subclasses that skip the constructor open no run.
        self.trainer, self.loggers = trainer, [each for each in loggers if "_wandb_init" in vars(each)]
        if not self.loggers:
            return
        self._identity = RunIdentity(self.federation, self.loggers)
        if trainer.state.fn == TrainerFn.FITTING:
            self.fit.patches.wrap(trainer.strategy, "setup_environment", self._choose_run)
        for logger in self.loggers:
            self.fit.patches.wrap(logger, "log_hyperparams", self._log_hyperparams)
            self.fit.patches.wrap(logger, "log_metrics", partial(self._log_metrics, logger))
            self.fit.patches.wrap(logger, "_scan_and_log_checkpoints", partial(self._log_checkpoints, logger))
            self.fit.patches.hide_from_copies(logger)  # it may be among a module's hyperparameters

    @property
    def _is_in_use(self) -> bool:
        """False also during the trial fits of Lightning's tuners, which take the loggers away."""
        return bool(self.loggers) and self.loggers[0] in self.trainer.loggers

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """After Lightning has opened the run on the rank that logs."""
        super().setup(trainer, pl_module, stage)
        if self.loggers:
            self._open()

    def on_load_checkpoint(self, trainer: Trainer, pl_module: LightningModule, checkpoint: dict[str, Any]) -> None:
        super().on_load_checkpoint(trainer, pl_module, checkpoint)
        if self._is_open and self.trainer.state.fn == TrainerFn.FITTING:
            with self._tolerating("compare the run with the checkpoint's"):
                self._identity.warn_if_other_run(checkpoint)

    def on_save_checkpoint(self, trainer: Trainer, pl_module: LightningModule, checkpoint: dict[str, Any]) -> None:
        super().on_save_checkpoint(trainer, pl_module, checkpoint)
        if self.loggers:
            with self._tolerating("store the run id"):
                self._identity.save(checkpoint)

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        super().on_train_start(trainer, pl_module)
        if self._is_in_use:
            self._owes_settings = True
            self._open()

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        super().on_train_end(trainer, pl_module)
        if not self._is_in_use:
            return
        with self._tolerating("continue the run"):
            self._identity.follow_leader()
        if self._open() and not is_private(self.federation):
            with self._tolerating("log the table of clients"):
                columns, rows = client_table(self.fit, self.trainer)
                step = self.trainer.fit_loop.epoch_loop._batches_that_stepped
                self.loggers[0].log_table(TABLE, columns, rows, step=step)

    def teardown(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Log the artifacts of ``log_model=True``, which Lightning would do only after the patches are undone."""
        for logger in self.loggers:
            if logger._checkpoint_callbacks and self._open():
                for callback in logger._checkpoint_callbacks.values():
                    logger._scan_and_log_checkpoints(callback)
                logger._checkpoint_callbacks.clear()
        super().teardown(trainer, pl_module, stage)

    def _choose_run(self, setup_environment: Callable[[], None]) -> None:
        """The only moment at which peers are connected and Lightning has not opened the run yet."""
        setup_environment()
        checkpoint = {}
        with self._tolerating("read the checkpoint's run id"):
            checkpoint = upcoming_checkpoint(self.trainer)
        with self._tolerating("continue the run"):
            self._identity.choose(checkpoint)

    def _open(self) -> bool:
        """Whether this rank logs now. A rank that has just become the leader opens the run and describes it."""
        if rank_zero_only.rank != 0 or "open the run" in self._failed:  # type: ignore[attr-defined]
            return False
        if not self._is_open:
            with self._tolerating("open the run"):
                self._identity.follow_leader()
                if self.loggers[0].experiment is self.loggers[0]._experiment:  # else the lead has just passed on
                    self._is_open = True
                    self._identity.announce()
        if self._is_open and self._owes_settings:
            self._owes_settings = False
            if self.trainer.enable_autolog_hparams:
                with self._tolerating("write the config"):
                    add_settings(self.loggers[0].experiment, self.federation, self.trainer)
        return self._is_open

    def _log_hyperparams(self, log: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        with self._tolerating("log the hyperparameters"):
            log(*args, **kwargs)

    def _log_metrics(
        self, logger: WandbLogger, log: Callable[..., None], metrics: Mapping[str, Any], *args: Any, **kwargs: Any
    ) -> None:
        if not self._open():
            return
        with self._tolerating("log metrics"):
            if self.federation.has_bank:  # else the weights are not those of the present round
                metrics = {ROUND: self.federation.round, BYTES: self.federation.exchange.total_bytes, **metrics}
                self._define_axes(logger, metrics)
            log(metrics, *args, **kwargs)

    def _define_axes(self, logger: WandbLogger, metrics: Mapping[str, Any]) -> None:
        """Plot ``fed/`` metrics against rounds; by exact name, since a pattern would compete with Lightning's ``*``."""
        prefix = logger._prefix and logger._prefix + logger.LOGGER_JOIN_CHAR
        for name in metrics:
            if name.startswith("fed/") and prefix + name not in self._defined:
                self._defined.add(prefix + name)
                logger.experiment.define_metric(prefix + name, step_metric=None if name == ROUND else prefix + ROUND)

    def _log_checkpoints(
        self, logger: WandbLogger, log: Callable[[ModelCheckpoint], None], checkpoint_callback: ModelCheckpoint
    ) -> None:
        if self._open():
            private = is_private(self.federation)
            with self._tolerating("log a checkpoint"), with_client_files(logger, checkpoint_callback, private):
                log(checkpoint_callback)

    @contextmanager
    def _tolerating(self, task: str) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            if task not in self._failed:
                self._failed.add(task)
                warnings.warn(f"W&B: could not {task} ({type(error).__name__}: {error}). Continuing.", stacklevel=3)
