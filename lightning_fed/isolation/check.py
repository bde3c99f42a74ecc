"""The callback that tests whether each client trains as if it were alone."""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass, field
from functools import partial
from itertools import chain
from typing import Any

import numpy as np

from lightning_fed._lightning import LightningModule, Trainer, rank_zero_info
from lightning_fed._lightning.patches import Patches
from lightning_fed.checks import check_counts, check_numbers, check_seconds
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.steps.hooks_in_use import EngineCallback
from lightning_fed.federation.strategy import FederatedStrategy
from lightning_fed.isolation.differences import explain, first_difference, suspects
from lightning_fed.isolation.recording import Record, Recorder
from lightning_fed.isolation.repeat import feeds_with_workers, repeat
from lightning_fed.isolation.sandbox import Result, run_forked

MIN_STEPS = 3  # of one client: further rounds are checked if the first has fewer
MAX_ROUNDS = 10
NOTHING_COMPARED = (
    "IsolationCheck has compared nothing: no round trained two clients in one process and changed their weights. "
    "Run it with devices=1, at least two clients per round, and a learning rate above 0."
)
FORK_LIMITS = (
    "Either it depends on what other clients have done, or the program uses a thread, a connection or a GPU that a "
    "fork does not inherit; turn that off for the check. The forked process"
)
SEVERAL_RANKS = "\nA forked process gets no messages from other ranks, so confirm this with devices=1."


@dataclass
class Segment:
    """Consecutive local steps without communication or validation, which one fork per client can repeat.

    Attributes:
        round: that it belongs to.
        stop: the first joint step after its phase.
        alone: what each checked client's own process has reported.
        together: the records of those clients when all clients train.
        recorder: that collects them from the fit; None if the fit is not observed.
        failure: why the clients could not be trained together.
    """

    round: int
    stop: int
    alone: dict[int, Result] = field(default_factory=dict)
    together: list[Record] = field(default_factory=list)
    recorder: Recorder | None = None
    failure: str | None = None


class IsolationCheck(EngineCallback):
    """Raises an error if a client's training depends on the other clients in its process.

    A few clients first train the fit's first round alone, each in a forked process. Their weights after every local
    step must equal those in the fit. The check changes neither the fit nor its logs or files. It needs Linux and the
    CPU, and raises an error if it has compared nothing.

    Args:
        num_clients: how many clients of each rank to repeat: the first, the last and evenly spaced ones between.
        tolerance: the allowed difference, relative to the largest weight; 0 requires equal bits.
        timeout: seconds that a forked process may take for one step.

    Attributes:
        compared: for each checked client, the number of steps that changed it and were found equal; on every rank.
    """

    def __init__(self, num_clients: int = 3, *, tolerance: float = 0.0, timeout: float = 300.0) -> None:
        check_counts(num_clients=num_clients)
        check_numbers("[0, inf)", tolerance=tolerance)
        check_seconds(timeout=timeout)
        self.num_clients, self.tolerance, self.timeout = num_clients, tolerance, timeout
        self.compared: dict[int, int] = {}
        self._segment: Segment | None = None
        self._last_round: int | None = None  # None unless the check is running
        self._patches = Patches()

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        if stage != "fit":
            return
        if (problem := obstacle(trainer)) is not None:
            raise ValueError(f"IsolationCheck {problem}")
        self.compared = {}

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        # Batch hooks would change which code path the engine takes, and come after the minibatches are loaded.
        loop = trainer.fit_loop.epoch_loop
        self._last_round = federation_of(trainer).round + MAX_ROUNDS - 1
        self._patches.wrap(loop, "advance", partial(self._advance, trainer))

    def on_validation_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        self._conclude(trainer)

    def on_train_epoch_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        self._conclude(trainer)

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        if self._last_round is not None:
            self._finish()

    def on_fit_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        if not self.compared:  # training has not even started
            raise ValueError(NOTHING_COMPARED)

    def on_exception(self, trainer: Trainer, pl_module: LightningModule, exception: BaseException) -> None:
        self._stop()

    def _advance(self, trainer: Trainer, advance: Callable[[Any], None], fetcher: Any) -> None:
        """Run one Trainer step of the fit."""
        federation = federation_of(trainer)
        segment = self._segment = self._segment or self._fork(trainer)
        federation.align_parameters()
        with nullcontext() if segment.recorder is None else segment.recorder.recording():
            advance(fetcher)
        if federation.round > segment.round or federation.joint_index >= segment.stop:
            self._conclude(trainer)

    def _fork(self, trainer: Trainer) -> Segment:
        """Train the next segment of the chosen clients alone."""
        federation = federation_of(trainer)
        active, stop = next_phase(federation)
        positions = np.linspace(len(active) - 1, 0, self.num_clients).round().astype(int)
        clients = sorted({active[position] for position in positions}) if len(active) > 1 else []
        segment = Segment(federation.round, stop)
        for rank in range(trainer.world_size):  # in turn, since ranks may change and restore the same files
            if rank == trainer.global_rank and clients:
                self._repeat(trainer, segment, clients)
            federation.ranks.gather_plain(None)
        return segment

    def _repeat(self, trainer: Trainer, segment: Segment, clients: list[int]) -> None:
        federation = federation_of(trainer)
        for client in clients:
            result = run_forked(partial(repeat, trainer, [client], segment.stop, alone=True), self.timeout)
            segment.alone[client] = result
            if result.failure is not None:  # reported later: the fit may fail too, with the error that matters
                break
        if federation.policy.clients_per_step == 1:
            module = trainer.lightning_module
            segment.recorder = Recorder(federation, module, clients, lambda new, _: segment.together.extend(new))
        elif result.failure is None:  # vectorized clients round differently, so they are compared one by one
            result = run_forked(partial(repeat, trainer, clients, segment.stop, alone=False), self.timeout)
            segment.together, segment.failure = [*chain.from_iterable(result.messages)], result.failure

    def _conclude(self, trainer: Trainer) -> None:
        """Compare the segment that has just ended; a collective call."""
        segment, self._segment = self._segment, None
        if segment is None:
            return
        assert self._last_round is not None
        federation = federation_of(trainer)
        verdicts = federation.ranks.gather_plain([*self._verdict(segment), bool(feeds_with_workers(federation))])
        for problem, clients, _ in verdicts:
            if problem is not None:
                raise ValueError(problem + (SEVERAL_RANKS if trainer.world_size > 1 else ""))
            for client in clients:
                self.compared[client] = self.compared.get(client, 0) + 1
        # Later segments may begin with messages from other ranks, or with a worker in the middle of a stream.
        is_only_segment = trainer.world_size > 1 or any(has_workers for *_, has_workers in verdicts)
        is_enough = federation.round > segment.round and max(self.compared.values(), default=0) >= MIN_STEPS
        if (is_only_segment and self.compared) or is_enough or federation.round > self._last_round:
            self._finish()

    def _verdict(self, segment: Segment) -> tuple[str | None, list[int]]:
        """This rank's error message, if any, and the client of each step that counts as compared."""
        alone = {
            (record.client, record.step): record
            for result in segment.alone.values()
            for record in chain.from_iterable(result.messages)
        }
        pairs = [(record, alone[key]) for record in segment.together if (key := (record.client, record.step)) in alone]
        if (pair := first_difference(pairs, self.tolerance)) is not None:
            files = sorted({file for result in segment.alone.values() for file in result.files})
            return explain(pair, segment.round, suspects(pairs, files, pair[0].step)), []
        failures = {f"client {client} alone": result.failure for client, result in segment.alone.items()}
        for who, failure in {**failures, "the clients one by one": segment.failure}.items():
            if failure is not None:
                return f"IsolationCheck could not train {who} in round {segment.round}. {FORK_LIMITS} {failure}", []
        return None, [record.client for record, _ in pairs if record.is_trained]

    def _finish(self) -> None:
        self._stop()
        if not self.compared:
            raise ValueError(NOTHING_COMPARED)
        rank_zero_info(
            f"IsolationCheck passed: clients {sorted(self.compared)} train as if they were alone "
            f"({sum(self.compared.values())} local steps compared)."
        )

    def _stop(self) -> None:
        self._patches.close()
        self._segment = self._last_round = None


def federation_of(trainer: Trainer) -> Federation:
    """The run state of the Trainer's strategy."""
    assert isinstance(trainer.strategy, FederatedStrategy)
    return trainer.strategy.federation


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
    if federation.num_clients <= trainer.world_size:
        return (
            f"needs two clients in one process, but num_clients={federation.num_clients} on {trainer.world_size} "
            "rank(s). Run it with more clients or fewer devices."
        )
    return None


def next_phase(federation: Federation) -> tuple[list[int], int]:
    """This rank's clients in the next joint step, and the first joint step after that step's phase."""
    sampler, first = federation.sampler, 0
    turns = sampler.turns_in(federation.round)
    clients = sampler.share_of(np.flatnonzero(turns.any(axis=0))).tolist()
    for of_phase in turns:
        stop = first + sampler.joint_steps_for(of_phase)
        if stop > federation.joint_index:
            steps_of, done = sampler.work.batches_per_phase, federation.joint_index - first
            return [client for client in clients if steps_of(sampler.sizes[client], of_phase[client]) > done], stop
        first = stop
    return [], first
