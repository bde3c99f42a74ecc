"""The last part of resuming, once Lightning has restored the module, the loops and the optimizers."""

from __future__ import annotations

from typing import Any

from lightning_fed.federation.checkpoints.interrupted_fits import continue_after_interruption
from lightning_fed.federation.checkpoints.persistent_metrics import restore_persistent
from lightning_fed.federation.checkpoints.restoring import restore_training
from lightning_fed.federation.checkpoints.resumed_epoch import correct_resumed_epoch
from lightning_fed.federation.checkpoints.resumed_schedulers import keep_layers_of_schedulers, warn_of_dropped_swa
from lightning_fed.federation.checkpoints.resuming import FederationCheckpoint
from lightning_fed.federation.checkpoints.saving import OF_END_HOOKS, OF_START_HOOKS
from lightning_fed.federation.checkpoints.unfinished_epoch import METRICS_KEY
from lightning_fed.federation.fit import Fit


def restore_fit(fit: Fit, saved: FederationCheckpoint, checkpoint: dict[str, Any], keeps_states: bool) -> None:
    """Restore the clients' training states and what the epoch had accumulated; ``keeps_states`` of optimizers."""
    federation, trainer = fit.federation, fit.joint_step.module.trainer
    keep_layers_of_schedulers(trainer.lightning_module, fit.patches)
    warn_of_dropped_swa(trainer, checkpoint)
    restore_training(saved, federation.bank, keeps_states)
    fit.running.published = checkpoint[METRICS_KEY]
    fit.running.of_start_hooks = checkpoint.get(OF_START_HOOKS, {})
    fit.running.of_end_hooks = checkpoint.get(OF_END_HOOKS, {})
    fit.running.resume(saved.logged, fit.patches)
    restore_persistent(saved, federation)
    correct_resumed_epoch(trainer, federation, saved, fit.patches)
    continue_after_interruption(checkpoint, trainer.fit_loop.epoch_loop, fit.patches)
