"""Keeps a rank whose clients have finished in line with the others, whose code goes on stepping and scheduling."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import chain
from typing import Any

import numpy as np
import torch

from lightning_fed._lightning import rank_zero_warn
from lightning_fed._lightning.patches import Patch, Patches
from lightning_fed.federation.clients.applied_rates import AppliedRates
from lightning_fed.federation.clients.logs import StepValues
from lightning_fed.federation.plan.joint_batch import JointBatch
from lightning_fed.federation.steps.callback_hooks import CallbackHooks
from lightning_fed.federation.steps.client_rates import rates_of
from lightning_fed.federation.steps.hooks_in_use import START
from lightning_fed.federation.steps.local_step import LocalStep
from lightning_fed.federation.steps.shared_logs import SharedLogs
from lightning_fed.federation.steps.synced_logs import SyncedLogs
from lightning_fed.module_state.tensor_subclasses import plain_view

Entries = tuple[dict[str, Any], Sequence[str]]  # a dictionary, and some of its keys
ENDS_ALONE = (
    "on_train_batch_start returns -1, but another rank has no minibatch left in this round. Set "
    "local_steps or limit_train_batches, or return None from training_step to leave out a minibatch."
)


class NoOutputs(dict[str, Any]):
    """Those of an idle rank's step: empty, but a callback that does not check for that gets an earlier step's."""

    def __init__(self, earlier: Mapping[str, Any]) -> None:
        self._earlier = earlier

    def __missing__(self, key: str) -> Any:
        return self._earlier[key]


class IdleRanks:
    """Copies step counts, rates, the schedulers' numbers and the layers' flags from the rank with the largest client.

    That happens at the end of a phase, before a save, and under manual optimization, where the module decides when
    ``global_step`` advances, after every step. These values may depend on data, so they leave no site.
    """

    def __init__(self, local: LocalStep) -> None:
        self._local, self._federation = local, local.federation
        self._phase: tuple[int, int] | None = None
        self._stops: list[int] = []  # of each host: the number of the first joint step without work
        self._end = 0  # of the phase
        self._first_rates: list[float] = []  # likewise
        self._was_stopping = self._stops_later = False
        self._logs = SharedLogs(local.logs, local.federation)
        self._repeat: Callable[[], bool] | None = None
        self._outputs: dict[str, Any] | None = None

    def install(self, patches: Patches, hooks: CallbackHooks) -> None:
        module, loop = self._local.module, self._local.module.trainer.fit_loop.epoch_loop
        SyncedLogs(module, self._federation.ranks, self._idle).install(hooks, patches)
        self._of_phase = patches.enter_context(Patches())
        patches.wrap_hook(module, START, self.begin_step)
        self._logs.install(patches)
        for optimization in (loop.automatic_optimization, loop.manual_optimization):
            patches.wrap(optimization, "run", self.with_outputs)

    def catch_up(self) -> None:
        """Before a save: it holds the first rank's values, which may be idle; a collective call."""
        done, stops = self._federation.joint_index, self._stops
        if done and stops and min(stops) <= done < self._end and min(stops) < max(stops):
            with Patch(self, "_stops_later", False):  # a request to stop still waits
                self._copy(done, [], False)

    def with_outputs(self, run: Callable[..., dict[str, Any]], *args: Any) -> dict[str, Any]:
        """Run a Trainer step. A rank that is idle in the fit's first one borrows the output tensors of another."""
        outputs, index, is_first = run(*args), self._federation.position.joint_batch.index, self._outputs is None
        own = {name: each.detach() if torch.is_tensor(each) else each for name, each in outputs.items()}
        self._outputs = own or self._outputs or {}
        if is_first and index >= min(self._stops):
            ranks = self._federation.ranks
            of_ranks = ranks.gather_files({str(ranks.global_rank): plain_tensors(own)})
            lent: dict[str, Any] = next(filter(None, of_ranks.values()), {})
            self._outputs = own or {name: each.to(self._local.device) for name, each in lent.items()}
        return outputs if outputs or index < self._stops[self._federation.exchange.host] else NoOutputs(self._outputs)

    def share_logs(self, logged: StepValues) -> None:
        """A joint step has published these values of this rank's clients; a collective call."""
        precedes_padding = self._federation.position.joint_batch.index + 1 == max(self._stops) < self._end
        self._logs.end_step(logged, precedes_padding)

    def follow(self, joint: JointBatch, counters: Sequence[Entries], has_later_rates: bool) -> None:
        """A joint step is over, whose hooks may have set rates that apply after the schedulers; a collective call."""
        done, stops, is_manual = joint.index + 1, self._stops, not self._local.module.automatic_optimization
        is_due = done == self._end or (done >= min(stops) and is_manual)
        if min(stops) <= joint.index < max(stops):
            self._postpone_stop(done)
        elif done == min(stops) < max(stops):  # a client's request at its own last minibatch waits, unlike the others'
            trainer = self._local.module.trainer
            trainer.should_stop = any(self._federation.ranks.gather_plain(bool(trainer.should_stop)))
        if min(stops) < max(stops) and is_due:
            self._repeat = partial(self._copy, done, [], False) if self._copy(done, counters, has_later_rates) else None
        is_compared = is_manual and self._local.gradient_step is None  # else all must step alike
        if is_compared and (joint.is_last_of_round or acts_on_global_step(self._local.module.trainer)):
            self._compare(counters)

    def after_schedulers(self) -> None:
        """Copy again if some rank has announced later rates; a collective call."""
        repeat, self._repeat = self._repeat, None
        if repeat is not None:
            repeat()

    def _postpone_stop(self, done: int) -> None:
        """An idle rank learns only at the end of the phase that a step has asked to stop."""
        trainer = self._local.module.trainer
        if trainer.should_stop and not self._was_stopping:
            trainer.should_stop, self._stops_later = False, True
            if done < self._end and self._local.module.automatic_optimization:
                warnings.warn("A step has set should_stop while a rank is idle, so the round ends first.", stacklevel=1)

    def _compare(self, counters: Sequence[Entries]) -> None:
        """Ranks that disagree on ``global_step`` would stop and save at different times."""
        answers = self._federation.ranks.gather_plain(numbers_in(counters))
        if any(answer != answers[0] for answer in answers):
            rank_zero_warn(
                "Clients take different numbers of optimizer steps in training_step. Within a round, global_step and "
                "schedulers follow one client of each rank, so what depends on them varies with the number of ranks. "
                "To leave out a minibatch, step with gradients of None."
            )
        for (place, _), first in zip(counters, answers[0]):
            place.update(first)

    def _copy(self, done: int, counters: Sequence[Entries], has_later_rates: bool) -> bool:
        """Returns whether any rank has later rates."""
        federation, local, stops = self._federation, self._local, self._stops
        kinds = counters, local.bank.training.entries.hyperparameters(), local.schedulers.attributes()
        rates = [*federation.position.applied_rates.state().items()]
        mine = [*map(numbers_in, kinds)], self._first_rates, rates, local.flags.changes()
        leads = federation.ranks.global_rank == federation.layout.ranks_of(stops.index(max(stops))).start
        message = [self._stops_later, has_later_rates, mine if leads else None]
        requests, later, answers = zip(*federation.ranks.gather_plain(message))
        if any(requests):
            local.module.trainer.should_stop, self._stops_later = True, False
        if not done >= stops[federation.exchange.host] < max(stops):
            return any(later)
        numbers, first_rates, rates, flags = next(filter(None, answers))
        local.flags.load(flags)
        if first_rates == self._first_rates:
            federation.position.applied_rates = AppliedRates(dict(rates))
        else:  # the program gives each rank its own
            del numbers[1:]
        for (place, _), theirs in chain(*map(zip, kinds, numbers)):
            place.update({key: in_form_of(place.get(key), new) for key, new in theirs.items()})
        return any(later)

    def begin_step(self, start: Callable[..., int | None], *args: Any) -> int | None:
        """Run ``on_train_batch_start``; raise a ValueError if it ends the epoch, which an idle rank cannot know."""
        joint, self._was_stopping = self._federation.position.joint_batch, self._local.module.trainer.should_stop
        if self._phase != (joint.round, joint.phase):
            self._plan(joint)
        if (answer := start(*args)) == -1 and joint.index >= min(self._stops):
            raise ValueError(ENDS_ALONE)
        if answer == -1:
            self._logs.catch_up()
        return answer

    def _idle(self) -> tuple[bool, bool]:
        index, stops = self._federation.position.joint_batch.index, self._stops
        return min(stops) <= index < max(stops), index >= stops[self._federation.exchange.host]

    def _plan(self, joint: JointBatch) -> None:
        self._first_rates = [rate for _, rate in rates_of(self._local.bank)]
        sampler, exchange = self._federation.sampler, self._federation.exchange
        turns = sampler.turns_in(joint.round)
        first, now = sum(map(sampler.joint_steps_for, turns[: joint.phase])), turns[joint.phase]
        cohort, hosts = np.flatnonzero(turns.any(axis=0)), range(self._federation.layout.num_hosts)
        self._local.logs.forget({*cohort.tolist()} - {*exchange.share_of(cohort).tolist()})
        work = [{(sampler.sizes[client], int(now[client])) for client in exchange.share_of(cohort, h)} for h in hosts]
        self._stops = [first + max((sampler.work.batches_per_phase(*each) for each in own), default=0) for own in work]
        self._phase, self._end = (joint.round, joint.phase), first + sampler.joint_steps_for(now)
        self._of_phase.close()
        if not work[exchange.host]:  # other ranks update the metrics
            self._of_phase.ignore_warning("The ``compute`` method of metric")


def plain_tensors(outputs: dict[str, Any]) -> dict[str, torch.Tensor]:
    """Those that another rank can load; of a wrapper subclass only a scalar."""
    views = {name: plain_view(each) for name, each in outputs.items() if torch.is_tensor(each)}
    scalars = {name: torch.tensor(x.item()) for name, x in views.items() if x.numel() == 1}
    return scalars | {name: each for name, each in views.items() if type(each) is torch.Tensor}


def acts_on_global_step(trainer: Any) -> bool:
    """Whether it stops or saves within a round, which all ranks must do together."""
    return trainer.max_steps > 0 or any(getattr(each, "_every_n_train_steps", None) for each in trainer.callbacks)


def numbers_in(places: Sequence[Entries]) -> list[dict[str, Any]]:
    plain = [{key: x.item() if is_scalar(x := place[key]) else x for key in keys} for place, keys in places]
    return [{key: value for key, value in entries.items() if is_numeric(value)} for entries in plain]


def is_scalar(value: Any) -> bool:
    return isinstance(value, (torch.Tensor, np.number)) and not value.ndim


def in_form_of(old: Any, new: Any) -> Any:
    """A received value; a tensor stays the same object, which a compiled step may have captured."""
    if torch.is_tensor(old) and not old.dim():
        old.data.fill_(new)
        return old
    kind: Any = type(old)
    return kind(new) if kind in (tuple, np.float32) else new


def is_numeric(value: Any) -> bool:
    """Whether a value is a number, or a flat list or tuple of numbers."""
    return all(isinstance(each, (int, float)) for each in (value if type(value) in (list, tuple) else [value]))
