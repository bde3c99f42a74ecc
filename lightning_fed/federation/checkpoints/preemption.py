"""How a run that is told to end, or that fails, saves itself: at a place where all ranks are, and nothing is half done.

Lightning's own handlers communicate and save at whatever instruction a signal arrives. Here a signal leaves a note. One
rank alone looks at it after each joint step; several ranks compare theirs at the end of a round, where they meet
anyway.
"""

from __future__ import annotations

import itertools
import signal
import threading
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from types import FrameType
from typing import Any

import torch.distributed as dist

from lightning_fed._lightning import ModelCheckpoint, SIGTERMException, Trainer, rank_zero_info
from lightning_fed._lightning.patches import Patch, Patches
from lightning_fed.federation.checkpoints.stopped_fits import is_stopping
from lightning_fed.federation.exchange.process_groups import message_group
from lightning_fed.federation.federation import Federation

# How long a rank that has failed waits for the others to fail at the same place.
SECONDS_TO_MEET = 5.0
# Numbers of this process's fits, the same on all ranks: the store of a process group remembers those that are over.
FITS = itertools.count()


class Preemption:
    """Ends a fit, or requeues its job, when a signal has asked for it; decides what is saved after an exception.

    Args:
        federation: whose fit.
        trainer: its Trainer.
        patches: of the Trainer call.
    """

    def __init__(self, federation: Federation, trainer: Trainer, patches: Patches) -> None:
        self.federation = federation
        self._patches = patches
        self.trainer = trainer
        self.fit = next(FITS)
        self._asked = federation.status.requests = {"end": False, "requeue": False}
        self._signals = trainer._signal_connector
        self._requeue: Callable[[int, Any], None] = self._signals._slurm_sigusr_handler_fn
        # The fit's patches add to the states of callbacks, and have ended when an exception is handled.
        self._adapted = [(each, each.state_dict) for each in vars(trainer)["callbacks"] if "state_dict" in vars(each)]
        # Lightning registers what it finds under these names at the end of the set-up.
        patches.set(self._signals, "_sigterm_notifier_fn", self._note_end)
        patches.set(self._signals, "_slurm_sigusr_handler_fn", self._note_requeue)

    def _note_end(self, signum: int, frame: FrameType | None) -> None:
        launcher = self.trainer.strategy.launcher
        if not self._asked["end"] and launcher is not None:
            launcher.kill(signum)  # the ranks that this one has started
        self._asked["end"] = True

    def _note_requeue(self, signum: int, frame: FrameType | None) -> None:
        self._asked["requeue"] = True

    def look(self, round_is_over: bool) -> None:
        """Do what signals have asked for, if this is the place. Every rank calls it after each of its joint steps."""
        ranks, asked = self.federation.ranks.lockstep, self._asked
        if ranks.world_size > 1:
            if not round_is_over:
                return
            everybody = [status] if (status := self.federation.status.of_any) else ranks.gather_plain(asked)
            asked = {name: any(of_rank[name] for of_rank in everybody) for name in asked}
        if asked.get("stop") and round_is_over:
            self.trainer.should_stop, self._asked["stop"] = True, False
        if asked["requeue"]:
            self._asked["requeue"] = False
            self._requeue_after_hooks()
        if asked["end"] and not self._signals.received_sigterm:
            self._asked["end"] = True
            rank_zero_info(
                f"SIGTERM: the fit ends in round {self.federation.round}, before Trainer step "
                f"{self.federation.joint_index}."
            )
            self._signals.received_sigterm = True  # Lightning raises at the end of the batch
            self._patches.wrap(self.trainer.fit_loop.epoch_loop.val_loop, "run", self._end_before_validation)

    def _end_before_validation(self, validate: Callable[[], Any]) -> Any:
        """Lightning would leave after one minibatch, with averaged weights swapped in, and skip the rest on resume."""
        if is_stopping(self.trainer):  # a resumed fit would have nothing to do
            with Patch(self._signals, "received_sigterm", False):
                return validate()
        batches = self.trainer.fit_loop.epoch_loop.batch_progress
        for progress in batches.total, batches.current:
            progress.completed -= 1  # as in `on_train_batch_end`, from where a resumed fit validates
        self.trainer.training = True
        raise SIGTERMException

    def _requeue_after_hooks(self) -> None:
        """Save when all callbacks have seen this batch: a resumed fit does not show it to them again."""

        def requeue(complete_batch: Callable[[], None]) -> None:
            once.close()
            self._requeue(signal.SIGUSR1, None)
            complete_batch()

        once = self._patches.enter_context(Patches())
        once.wrap(self.trainer.fit_loop.epoch_loop.batch_progress, "increment_completed", requeue)

    def after_exception(self, exception: BaseException, is_within_joint_step: bool) -> None:
        """Keep callbacks from saving what could not be resumed: half a joint step, or ranks at different places.

        A rank that has failed alone would also wait for ranks that wait for it.

        Args:
            exception: what has ended the fit.
            is_within_joint_step: some clients may have made a step that others have not.
        """
        federation, ranks = self.federation, self.federation.ranks
        place = f"round {federation.round}, Trainer step {federation.joint_index}"
        if not federation.shards:  # nor is there anything that a run could go on from
            self._save_nothing()
            return
        for owner, state_dict in self._adapted:
            self._patches.set(owner, "state_dict", state_dict)
        if self._signals.received_sigterm:
            for callback in self.trainer.checkpoint_callbacks:
                if isinstance(callback, ModelCheckpoint) and self._would_replace_best(callback):
                    self._patches.set(callback, "filename", f"{callback.filename}-interrupted")
                self._patches.set(callback, "save_on_exception", True)
        if is_within_joint_step:
            reason = f"in the middle of {place}"
        elif ranks.lockstep.world_size == 1 or all_are_at(place, self.fit):
            return
        else:
            reason = f"at {place}, out of step with the other ranks"
        # Not only on rank zero, which may live.
        print(
            f"rank {ranks.global_rank}: {type(exception).__name__} {reason}, so the current state is not saved. "
            "Resume from the last checkpoint, if there is one.",
            flush=True,
        )
        self._save_nothing()

    def _would_replace_best(self, callback: ModelCheckpoint) -> bool:
        """Whether a save that the user has not asked for would take the name of a best model, now or later."""
        if callback.save_on_exception or not (callback.monitor and callback.filename):
            return False
        path = callback.format_checkpoint_name(callback._monitor_candidates(self.trainer))
        return "{" not in callback.filename or path in callback.best_k_models

    def _save_nothing(self) -> None:
        for callback in self.trainer.checkpoint_callbacks:
            self._patches.set(callback, "on_exception", lambda *_: None)


def all_are_at(place: str, fit: int) -> bool:
    """Whether all ranks have failed, at one place; every rank gets the same answer."""
    if not dist.is_initialized():
        return False
    if (group := message_group()) is not None:
        return group.all_send(place.encode(), SECONDS_TO_MEET)
    prefix = f"lightning_fed/failed in fit {fit}"
    keys = [f"{prefix}/{rank}" for rank in range(dist.get_world_size())]
    store = dist.distributed_c10d._get_default_store()
    answers: list[bytes] = []

    def ask() -> None:
        # With an error if the process that has the store does not live.
        with suppress(dist.DistError, RuntimeError):
            store.set(keys[dist.get_rank()], place)
            answer = "not all"
            with suppress(dist.DistError, RuntimeError):  # after a time-out, if another rank lives
                store.wait(keys, timedelta(seconds=SECONDS_TO_MEET))
                answer = "all" if {store.get(key) for key in keys} == {place.encode()} else answer
            # The first answer is everybody's: who comes as another one gives up would else wait for it when saving.
            answers.append(store.compare_set(f"{prefix}/answer", "", answer))

    # If the process that has the store is stopped, no time-out ends the wait for its answer.
    asking = threading.Thread(target=ask, name="failed ranks", daemon=True)
    asking.start()
    asking.join(2 * SECONDS_TO_MEET)
    return answers == [b"all"]
