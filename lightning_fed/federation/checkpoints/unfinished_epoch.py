"""The end of an epoch to which an interrupted run has not come, and the epoch that it had hardly begun.

A checkpoint that is saved behind an epoch's last joint step lacks what belongs to the end of the epoch: validation,
what was logged in the epoch, and what callbacks make of both, as the count of ``EarlyStopping``. Lightning resumes it
with the next epoch, and would leave all that out. A checkpoint that is saved before an epoch's first joint step still
has the count of the epoch before, for which Lightning would skip the whole epoch.

Schedulers that look at a metric come after everything else in an epoch. Lightning leaves them out at the end of an
epoch that was interrupted, and of one at whose end a callback has saved, since it does not keep the metrics. Here they
are kept.
"""

from __future__ import annotations

from lightning_fed._lightning import _FitLoop, _ProcessedTracker
from lightning_fed.federation.checkpoints.running_values import RunningValues

# Of an ordinary checkpoint: ``trainer.callback_metrics`` when it was saved.
METRICS_KEY = "callback_metrics"


def finish_epoch(values: RunningValues) -> None:
    """Come to the end of an epoch whose joint steps were all done when the run was interrupted; else do nothing.

    For the strategy's ``on_train_start``, which comes after those of callbacks.
    """
    module = values.module
    trainer, fit_loop, epoch_loop = module.trainer, module.trainer.fit_loop, module.trainer.fit_loop.epoch_loop
    trainer._logger_connector._callback_metrics.update(values.published)
    if fit_loop.restarted_on_epoch_end or fit_loop.resumed_on_epoch_end:
        is_loaded_now = trainer.ckpt_path is not None  # else by an earlier fit, which had nothing left to train
        if is_loaded_now and epoch_loop._num_ready_batches_reached():  # as in Lightning, not after a stopped epoch
            epoch_loop.update_lr_schedulers("epoch", update_plateau_schedulers=True)
        if fit_loop.restarted_on_epoch_end and trainer.max_steps != -1 and epoch_loop.batch_progress.is_last_batch:
            fit_loop.epoch_progress.increment_completed()  # under max_steps Lightning would continue this epoch
            begin_whole_epoch(fit_loop)
        return
    begun = fit_loop.epoch_progress.total
    assert isinstance(begun, _ProcessedTracker)
    if begun.ready > begun.started:
        forget_begin(fit_loop)
    elif begun.ready == begun.completed and epoch_loop.restarted_on_last and epoch_loop.batch_progress.is_last_batch:
        begin_whole_epoch(fit_loop)  # saved after the fit; under max_steps Lightning would skip the next epoch
    if not (epoch_loop.restarted_on_train_batch_end and epoch_loop.batch_progress.is_last_batch):
        return
    from lightning_fed.federation.checkpoints.resumed_epoch import end_last_step

    begin_whole_epoch(fit_loop)
    end_last_step(values)


def forget_begin(fit_loop: _FitLoop) -> None:
    """Take back that an epoch was about to start, where Lightning counts one more each time that a run fails there."""
    for count in (fit_loop.epoch_progress.current, fit_loop.epoch_progress.total):
        assert isinstance(count, _ProcessedTracker)
        count.ready = count.started
    begin_whole_epoch(fit_loop)


def count_epoch_as_begun(fit_loop: _FitLoop) -> None:
    """Lightning counts an epoch as done whose end :func:`finish_epoch` has yet to run. Call before the start hooks."""
    loop, has_ended = fit_loop.epoch_loop, fit_loop.restarted_on_epoch_end or fit_loop.resumed_on_epoch_end
    if has_ended or not (loop.restarted_on_train_batch_end and loop.batch_progress.is_last_batch):
        return
    for count in (fit_loop.epoch_progress.current, fit_loop.epoch_progress.total):
        assert isinstance(count, _ProcessedTracker)
        count.processed -= 1
        count.completed -= 1


def begin_whole_epoch(fit_loop: _FitLoop) -> None:
    """Let the next epoch be none that was interrupted."""
    fit_loop._restarting = fit_loop.epoch_loop.restarting = False
    fit_loop.reset_restart_stage()
    fit_loop.epoch_loop.reset_restart_stage()
