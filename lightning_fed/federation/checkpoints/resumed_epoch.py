"""Corrects what Lightning does too early, or not at all, in the epoch in which a fit resumes."""

from __future__ import annotations

from collections.abc import Callable
from operator import attrgetter
from typing import Any

from lightning_fed._lightning import StochasticWeightAveraging, Trainer, rank_zero_warn
from lightning_fed._lightning.patches import Patches
from lightning_fed.federation.checkpoints.lasting_metrics import keeping_persistent, restore_lasting
from lightning_fed.federation.checkpoints.resuming import FederationCheckpoint
from lightning_fed.federation.checkpoints.running_values import RunningValues
from lightning_fed.federation.federation import Federation


def correct_resumed_epoch(
    trainer: Trainer, federation: Federation, saved: FederationCheckpoint, patches: Patches
) -> None:
    """Call when all of the checkpoint is restored."""
    exchange, header, module, logged = federation.exchange, saved.header, trainer.lightning_module, [*saved.logged]

    def start_fit(on_run_start: Callable[[], None]) -> None:
        # Lightning has prefetched the next epoch, whose cohort must be chosen after the hooks that precede it.
        if federation.has_asked_rule and header["cohorts"] is None:
            exchange.sent_bytes[:], exchange.server_bytes = header["sent_bytes"], header["server_bytes"]
            federation.participation.load_state(header["participation"])
            federation.set_cohorts()
            patches.wrap(trainer.fit_loop.epoch_loop, "on_run_start", start_epoch)
        on_run_start()
        for callback in trainer.callbacks:  # type: ignore[attr-defined]
            is_swa = isinstance(callback, StochasticWeightAveraging)
            if is_swa and callback.state_dict()["latest_update_epoch"] == trainer.current_epoch:
                callback.on_train_epoch_start(trainer, trainer.lightning_module)  # which creates its scheduler

    def start_training(on_train_start: Callable[[], None]) -> None:
        """After the user's ``on_train_start``, which often resets metrics, and before the epoch may be finished."""
        restore_lasting(module, logged)
        logged.clear()
        on_train_start()

    def start_epoch(on_run_start: Callable[[Any], None], fetcher: Any) -> None:
        loop = trainer.fit_loop  # the resumed epoch may have only its end hooks left
        on_run_start(iter(fetcher) if loop.is_resuming and not loop.epoch_loop._is_training_done else fetcher)

    def setup_data(setup: Callable[[], None]) -> None:
        """Reload in the same epochs as an uninterrupted fit; Lightning would count from the resumed one."""
        setup()
        loop, period = trainer.fit_loop, trainer.reload_dataloaders_every_n_epochs  # type: ignore[attr-defined]
        if period and loop._last_train_dl_reload_epoch >= 0:
            loop._last_train_dl_reload_epoch -= loop._last_train_dl_reload_epoch % period

    def check_sanity(run: Callable[[], Any]) -> Any:
        """The uninterrupted fit has no sanity check here, so it must not change restored metrics and buffers."""
        if not trainer.sanity_checking or not trainer.global_step:
            return run()
        with keeping_persistent(module):
            return run() if federation.consensus.is_stale else keeping_buffers(run)

    def keeping_buffers(run: Callable[[], Any]) -> Any:
        bank = federation.bank
        bank.absorb()
        before = [vector.clone() for vector in bank.consensus[1:]]
        outputs = run()
        bank.absorb()
        for vector, values in zip(bank.consensus[1:], before):
            if vector.shape == values.shape:
                vector.copy_(values)
        bank.sync()
        return outputs

    patches.wrap(trainer.fit_loop.epoch_loop.val_loop, "run", check_sanity)
    patches.wrap(trainer.fit_loop, "on_run_start", start_fit)
    patches.hide_from_copies(trainer.strategy)
    patches.wrap(trainer.strategy, "on_train_start", start_training)
    patches.wrap(trainer.fit_loop, "setup_data", setup_data)


def end_last_step(values: RunningValues) -> None:
    """Do what follows the callbacks' ``on_train_batch_end`` of an epoch's last step, up to the end of the epoch."""
    module, trainer = values.module, values.module.trainer
    fit_loop, epoch_loop = trainer.fit_loop, trainer.fit_loop.epoch_loop
    trainer._logger_connector.on_batch_start(None)
    module._current_fx_name = "training_step"
    values.take()
    values.logs.publish_step()
    module._current_fx_name = None
    trainer._logger_connector.on_batch_end()
    epoch_loop.batch_progress.increment_completed()
    trainer._logger_connector.update_train_step_metrics()
    assert fit_loop._data_fetcher is not None
    epoch_loop.on_advance_end(fit_loop._data_fetcher)
    drop_missing_metrics(values)
    fit_loop.on_advance_end()


def drop_missing_metrics(values: RunningValues) -> None:
    """No step is left in this epoch that could create them."""
    for name, entry in [*values.logs.entries.items()]:
        try:
            if entry.metric_attribute:
                attrgetter(entry.metric_attribute)(values.module)
        except AttributeError:
            del values.logs.entries[name]
            rank_zero_warn(f"The resumed epoch lacks {name!r}, whose metric a step has created. Create it in __init__.")
