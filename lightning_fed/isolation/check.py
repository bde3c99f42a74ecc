"""The callback that tests whether each client trains as if it were alone."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from numbers import Integral
from typing import Any

from lightning_fed._lightning import LightningModule, Trainer, rank_zero_info, rank_zero_warn
from lightning_fed._lightning.patches import Patches
from lightning_fed.checks import check_counts, check_numbers, check_seconds
from lightning_fed.federation.algorithm import Algorithm
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.plan.pacing import Pacing
from lightning_fed.federation.plan.participation import Participation, UniformSample
from lightning_fed.federation.plan.sources.source import MAX_REPLAYED
from lightning_fed.federation.steps.hooks_in_use import EngineCallback
from lightning_fed.federation.strategy import FederatedStrategy
from lightning_fed.isolation.boundary import Boundary, Next, has_epoch_hooks
from lightning_fed.isolation.coverage import Coverage, least_checked
from lightning_fed.isolation.differences import Outcome
from lightning_fed.isolation.leftovers import Leftovers
from lightning_fed.isolation.repeat import feeds_with_workers, next_phase, strategy_of
from lightning_fed.isolation.samples import Samples
from lightning_fed.isolation.sandbox import is_forked, keep_autograd_forkable
from lightning_fed.isolation.segment import Segment, Settings
from lightning_fed.module_state.shared_values import is_users
from lightning_fed.strategies.cohorts.client_curriculum import ClientCurriculum, num_admitted

FIRST_ROUNDS = 10  # after which one client is repeated per round, unless some have not had their turn
BOUNDARY_CLIENTS = 2  # one of them may be the client whose value all others get
NOTHING_COMPARED = (
    "IsolationCheck has compared nothing: no round trained two clients in one process and changed their weights. "
    "Run it with devices=1, at least two clients per round, and a learning rate above 0."
)
SEVERAL_RANKS = "\nA forked process gets no messages from other ranks, so confirm this with devices=1."


class IsolationCheck(EngineCallback):
    """Raises an error if a client's training depends on the other clients in its process.

    Before each round, forked processes train it with all clients and with single ones, which take turns. A client's
    weights after every local step must be the same in both. Validation and epoch hooks are repeated without the other
    clients too. The check changes neither the fit nor its logs or files, and ends by stating what it has covered. It
    needs Linux and the CPU, and raises an error if it has compared nothing, or warns in a resumed fit.

    Args:
        num_clients: how many clients of each rank train alone in a round, those first that were checked least.
        tolerance: the allowed difference, relative to the largest weight that differs; 0 requires equal bits.
        timeout: seconds that a forked process may take for one step.

    Attributes:
        compared: for each checked client, the number of steps that changed it and were found equal; on every rank.
    """

    _omitted: Sequence[str] = ()  # further things that the verdict lists as not checked

    def __init__(self, num_clients: int = 3, *, tolerance: float = 0.0, timeout: float = 300.0) -> None:
        check_counts(num_clients=num_clients)
        check_numbers("[0, inf)", tolerance=tolerance)
        check_seconds(timeout=timeout)
        self.num_clients, self.tolerance, self.timeout = num_clients, tolerance, timeout
        self.compared: dict[int, int] = {}
        self._patches = Patches()

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        if stage != "fit":
            return
        if (problem := obstacle(trainer)) is not None:
            raise ValueError(f"IsolationCheck {problem}")
        self.compared = {}
        keep_autograd_forkable()

    def on_fit_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        if (num_clients := strategy_of(trainer).num_clients) <= trainer.world_size:  # the data tells it after `setup`
            raise ValueError(
                f"IsolationCheck needs two clients in one process, but num_clients={num_clients} on "
                f"{trainer.world_size} rank(s). Run it with more clients or fewer devices."
            )

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        if samples_one_client(strategy_of(trainer).federation, trainer.ckpt_path is not None):
            raise ValueError("IsolationCheck needs two clients per round. Run it with a cohort_size of at least 2.")
        if trainer.ckpt_path is None and ends_before_second_client(trainer):
            raise ValueError(
                "IsolationCheck needs two clients per round, but ClientCurriculum admits only one until "
                f"max_epochs={trainer.max_epochs}. Raise max_epochs, or the curriculum's start."
            )
        settings = Settings(trainer, Samples(self.timeout), self.tolerance, self.timeout)
        fit = CheckedFit(settings, self.num_clients)
        self.compared = fit.coverage.steps
        # Batch hooks would change which code path the engine takes, and come after the minibatches are loaded.
        loop = trainer.fit_loop.epoch_loop
        self._patches.wrap(loop, "advance", partial(fit.before, Next.STEP))
        self._patches.wrap(loop.val_loop, "run", partial(fit.before, Next.VALIDATION))
        self._patches.wrap(trainer.fit_loop, "on_advance_end", partial(fit.before, Next.EPOCH_END))
        self._patches.set(self, "_fit", fit)
        self._patches.hide_from_copies(self)

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        fit: CheckedFit = vars(self)["_fit"]
        self._patches.close()
        self.compared = dict(sorted(self.compared.items()))
        if self.compared:
            rank_zero_info(fit.coverage.verdict(fit.settings.samples.is_readable, self._omitted))
        elif trainer.ckpt_path is None:
            raise ValueError(NOTHING_COMPARED)

    def on_fit_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        if not self.compared and trainer.ckpt_path is None:  # training has not even started
            raise ValueError(NOTHING_COMPARED)
        if not self.compared:  # the rest of a resumed fit may be too short
            rank_zero_warn(NOTHING_COMPARED)

    def on_exception(self, trainer: Trainer, pl_module: LightningModule, exception: BaseException) -> None:
        self._patches.close()


class CheckedFit:
    """Divides a fit into segments and the boundaries between them, and compares each before it runs."""

    def __init__(self, settings: Settings, num_clients: int) -> None:
        self.settings, self.coverage = settings, Coverage()
        self._trainer, self._federation = settings.trainer, strategy_of(settings.trainer).federation
        self._num_clients, self._first_round = num_clients, self._federation.round
        self._running: tuple[Segment, Outcome] | None = None
        self._leftovers = Leftovers()
        self._turns, self._boundary_turns = Counter[int](), Counter[int]()
        self._passed, self._checked = set[str](), set[str]()  # kinds of code since the last segment
        self._epoch: int | None = None  # of the last segment
        self._has_stalled = {Segment: False, Boundary: False}
        self._has_warned = False

    def before(self, next: Next, method: Callable[..., Any], *args: Any) -> Any:
        """Check what is due, and go on with one of Lightning's loops."""
        federation = self._federation
        if is_forked():
            return method(*args)
        if self._running is not None:
            segment = self._running[0]
            if next is not Next.STEP or federation.round > segment.round or federation.joint_index >= segment.stop:
                self._end_segment()
                self._check_boundary(next)
        if next is not Next.STEP:
            self._passed.add("validation" if next is Next.VALIDATION else "epoch hooks")
        elif self._running is None:
            self._begin_segment()
        return method(*args)

    @property
    def _is_early(self) -> bool:
        return self._federation.round < self._first_round + FIRST_ROUNDS

    def _begin_segment(self) -> None:
        """A collective call."""
        trainer, federation, coverage = self._trainer, self._federation, self.coverage
        if not (coverage.steps or self._is_early):
            raise ValueError(NOTHING_COMPARED)
        coverage.boundaries.update(self._passed)
        coverage.checked_boundaries.update(self._passed & self._checked)
        self._passed, self._checked = set(), set()
        active, stop = next_phase(federation)
        if not coverage.steps and federation.joint_index == 0 and waits_for_clients(federation):
            self._first_round += 1  # this round does not count
        changes_samples, self._epoch = self._is_early or self._epoch != trainer.current_epoch, trainer.current_epoch
        segment, outcome = Segment(self.settings, active, stop, changes_samples, not coverage.steps), Outcome()
        for rank in range(trainer.world_size):  # in turn, since ranks may change and restore the same files
            if rank == trainer.global_rank and len(active) > 1:
                outcome = self._compare(segment)
            if (problem := federation.ranks.gather_plain(outcome.problem)[rank]) is not None:
                raise ValueError(problem + (SEVERAL_RANKS if trainer.world_size > 1 else ""))
        self._running = segment, outcome

    def _is_repeatable(self, kind: type) -> bool:
        """A forked process reads a stream with workers again from its start, which must not take ever longer."""
        is_far = any(feed.source.index > MAX_REPLAYED for feed in feeds_with_workers(self._federation))
        return not (self._has_stalled[kind] or (is_far and self.coverage.steps))

    def _compare(self, segment: Segment) -> Outcome:
        if not self._is_repeatable(Segment):
            return Outcome(obstacle="")
        number = self._num_clients if self._is_early or not all(self._turns[each] for each in segment.active) else 1
        clients = least_checked(segment.active, self._turns, number)
        self._turns.update(clients)
        outcome = segment.compare(clients, self._leftovers.files)
        self._has_stalled[Segment] = outcome.has_stalled
        return outcome

    def _end_segment(self) -> None:
        """Count the steps that the fit has run, and report an obstacle now that the fit has not failed itself."""
        assert self._running is not None
        (segment, outcome), self._running = self._running, None
        federation, coverage = self._federation, self.coverage
        done = segment.stop if federation.round > segment.round else federation.joint_index
        clients = [record.client for record in outcome.records if record.is_trained and record.step < done]
        reports = federation.ranks.gather_plain([outcome.obstacle, outcome.unchanged_samples, clients, segment.active])
        is_first = not coverage.steps
        for obstacle, unchanged_samples, clients, active in reports if done else ():
            if obstacle and is_first:
                raise ValueError(f"IsolationCheck {obstacle}" + (SEVERAL_RANKS if len(reports) > 1 else ""))
            self._warn(obstacle or unchanged_samples)
            coverage.has_changed_samples &= unchanged_samples is None
            coverage.steps.update(clients)
            coverage.trained.update(active)
            coverage.trained_rounds.add(segment.round)
            coverage.rounds.update([segment.round] if clients else ())
            coverage.skipped_rounds.update([segment.round] if obstacle is not None else ())
        self._leftovers.update({*segment.active}, segment.checksums, segment.values)

    def _check_boundary(self, next: Next) -> None:
        trainer, leftovers = self._trainer, self._leftovers
        is_epoch_over = next is Next.EPOCH_END or trainer.fit_loop.epoch_loop.done
        is_last_epoch = trainer.max_epochs is not None and 0 <= trainer.max_epochs <= trainer.current_epoch + 1
        if trainer.world_size > 1 or (is_epoch_over and is_last_epoch) or not self._is_repeatable(Boundary):
            return
        if leftovers or next is Next.VALIDATION or (is_epoch_over and has_epoch_hooks(trainer)):

            def choose(active: list[int]) -> list[int]:
                number = min(self._num_clients, BOUNDARY_CLIENTS if self._is_early else 1)
                return least_checked([*filter(leftovers.of, active)] or active, self._boundary_turns, number)

            boundary = Boundary(self.settings, next, leftovers.of)
            outcome = boundary.compare(choose, leftovers.files)
            if outcome.problem is not None:
                raise ValueError(outcome.problem)
            self._warn(outcome.obstacle)
            self._has_stalled[Boundary] = outcome.has_stalled
            self._boundary_turns.update({record.client for record in outcome.records})
            if not outcome.records:
                return
            leftovers.update(range(self._federation.num_clients), boundary.checksums, boundary.values)
        self._checked = {"validation", "epoch hooks"}

    def _warn(self, obstacle: str | None) -> None:
        if obstacle and not self._has_warned:
            self._has_warned = True
            rank_zero_warn(f"IsolationCheck leaves a part of the fit unchecked: it {obstacle}")


def sampling_rule(federation: Federation) -> Participation:
    rule = federation.participation
    return rule._sampling if isinstance(rule, Pacing) else rule


def waits_for_clients(federation: Federation) -> bool:
    """Whether an adaptive rule admits too few clients for two to share a process, but its size allows enough."""
    rule = sampling_rule(federation)
    size = getattr(rule, "size", None)
    admitted = int(federation.sampler.turns_in(federation.round).any(axis=0).sum())
    return rule.looks and isinstance(size, Integral) and admitted <= federation.ranks.world_size < int(size)


def ends_before_second_client(trainer: Trainer) -> bool:
    """Whether a curriculum still admits a single client in the fit's last round."""
    federation = strategy_of(trainer).federation
    rule, epochs = federation.participation, trainer.max_epochs or -1
    if type(rule) is not ClientCurriculum or epochs < 0 or federation.round or len(federation.phases) > 1:
        return False
    earlier_rounds = epochs * federation.sampler.rounds_per_epoch - 1
    counts_rounds = not federation.client_options.changes_work  # else a round may count as several turns
    return counts_rounds and num_admitted(rule, federation.num_trained, earlier_rounds) == 1


def samples_one_client(federation: Federation, is_resumed: bool) -> bool:
    """Whether every round is known to train a single client."""
    outer, rule = federation.participation, sampling_rule(federation)
    if type(federation.algorithm).cohort_of_phase is not Algorithm.cohort_of_phase:
        return False
    if type(outer) is UniformSample:
        return outer.cohort_size(federation.num_trained) == 1
    may_exceed_size = rule.may_be_empty or any(is_users(type(each).__module__) for each in (outer, rule))
    return not (is_resumed or may_exceed_size) and getattr(rule, "size", None) == 1  # a short resumed fit only warns


def obstacle(trainer: Trainer) -> str | None:
    """Why the check cannot run in this Trainer, and what to do; None if it can."""
    if not isinstance(trainer.strategy, FederatedStrategy):
        return "compares the clients of a federation. Pass a strategy such as FedAvgStrategy(num_clients=4)."
    if trainer.strategy.root_device.type != "cpu":
        return (
            "cannot fork a process that uses a GPU. Run it once on the CPU, with accelerator='cpu' and "
            "CUDA_VISIBLE_DEVICES='', and then remove it."
        )
    if sys.platform != "linux":
        return "needs Linux to fork the fit without side effects. Run it once there, and then remove it."
    federation = trainer.strategy.federation
    if federation.ranks.is_elastic or federation.ranks.are_sites or federation.layout.num_hosts < trainer.world_size:
        return (
            "does not support fault tolerance, sites or several ranks per client. Run it once as a simulation with "
            "devices=1, and then remove it."
        )
    return None
