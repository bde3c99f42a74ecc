"""Shared run state: the clients, the position of the run, and what is derived from them.

It knows no Trainer and no particular strategy. The strategy fills it during setup, and ``rounds/`` advances it.

Shapes: N = clients, C = clients on this rank that have rows at present, P = numbers in a row.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from operator import attrgetter
from typing import TYPE_CHECKING, Any, ClassVar

import numpy as np
from torch import Tensor

from lightning_fed.compression import Layer
from lightning_fed.federation.algorithm import Algorithm
from lightning_fed.federation.clients.bank import ClientBank
from lightning_fed.federation.clients.state import DeclaredState
from lightning_fed.federation.clients.unsharded import Unsharded
from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.federation.exchange.ranks import Ranks
from lightning_fed.federation.extension import Extension
from lightning_fed.federation.options import Policy
from lightning_fed.federation.plan.client_options import ClientOptions
from lightning_fed.federation.plan.layout import Layout
from lightning_fed.federation.plan.local_privacy import LocalPrivacy
from lightning_fed.federation.plan.participation import Participation
from lightning_fed.federation.plan.phases import Phase, as_phase, counted_turns
from lightning_fed.federation.plan.sampler import ClientBatchSampler
from lightning_fed.federation.plan.sources.client_sources import ClientSources
from lightning_fed.federation.plan.virtual_clock import VirtualClock
from lightning_fed.federation.position import Position, RoundStatus
from lightning_fed.federation.required import Required

if TYPE_CHECKING:
    from lightning_fed.federation.rounds.consensus import Consensus


@dataclass(eq=False, repr=False)
class Partitioning:
    """How the training data is divided among the clients."""

    shards: list[np.ndarray] = field(default_factory=list)  # each client's sample indices; ranges without a dataset
    ids: list[str] | None = None  # of the clients, if the training data has any
    shares_full_batch: bool = False  # the training data is one batch, which every client gets
    legacy_data_order: bool = False  # as in checkpoint format 1: the IID split is unsorted, idle clients count a turn
    numbers_by_size: bool = False  # the run began when natural clients were numbered by size, and keeps that order


def view(path: str) -> Any:
    """A read-only property for a field of one of the federation's parts."""
    return property(attrgetter(path))


@dataclass(eq=False, repr=False)
class Federation:
    """One federation, from the construction of its strategy on."""

    # Set by the strategy's constructor.
    algorithm: Algorithm
    policy: Policy
    participation: Participation
    clock: VirtualClock | None = None
    given_seed: int | None = None
    rules: list[Any] = field(default_factory=list)  # local rules
    local_privacy: LocalPrivacy | None = None
    client_options: ClientOptions = field(default_factory=ClientOptions)

    # Set at the start of each Trainer call.
    overrides: list[type] = field(default_factory=list)  # of the selected features
    extensions: list[Extension] = field(default_factory=list)
    ranks: Ranks = field(default_factory=Ranks)
    exchange = Required[Exchange](
        "The exchange exists only in ranks that have started. After a fit in forked or spawned ranks, read "
        "trainer.callback_metrics['fed/bytes_sent']."
    )
    sharding: Unsharded = field(default_factory=Unsharded)  # this rank's part of each of its clients
    is_set_aside: bool = False  # the module has other weights than the clients left in it, and is only evaluated
    agree_on_rows: Callable[[bool], object] = bool  # see `GrowingRows.agree`; this default does nothing
    single_step_required_by: str | None = None  # what needs one optimizer step per minibatch, such as SCAFFOLD

    # Created with the clients, or from the training data; they outlast a fit.
    bank = Required[ClientBank]("The clients' rows exist from the setup of `fit` on.")
    state = Required[DeclaredState]("The algorithm's state exists from the setup of `fit` on.")
    sampler = Required[ClientBatchSampler]("Rounds are planned from the first training loader on.")
    data: Partitioning = field(default_factory=Partitioning)
    sources: ClientSources | None = None  # of the minibatches, if the training data is iterated instead of indexed

    # They change as the run advances.
    position: Position = field(default_factory=Position)
    consensus: Consensus = field(init=False)
    status: RoundStatus = field(default_factory=RoundStatus)
    _cohorts: dict[tuple[int, int, int], list[np.ndarray]] = field(default_factory=dict)  # of each phase

    round: ClassVar[int] = view("position.round")
    joint_index: ClassVar[int] = view("position.joint_index")
    epoch_start: ClassVar[int] = view("position.epoch_start")
    turns: ClassVar[np.ndarray] = view("position.turns")
    dropped: ClassVar[np.ndarray] = view("position.dropped")
    shards: ClassVar[list[np.ndarray]] = view("data.shards")

    def class_for[Part](self, base: type[Part]) -> type[Part]:
        """The subclass by which a selected feature replaces a class, or else that class."""
        return next((each for each in self.overrides if issubclass(each, base)), base)

    @property
    def is_private(self) -> bool:
        """Whether differential privacy protects clients or samples."""
        return bool(self.algorithm.hides_clients or self.local_privacy)

    def start_over(self, bank: ClientBank) -> None:
        """Return to the time before the first round, with new clients; the algorithm's state is created next."""
        self.bank = bank
        vars(self).pop("state", None)  # which would keep the earlier clients in memory
        self.position = Position(np.zeros(self.num_clients, dtype=np.int64))
        self.data.legacy_data_order = self.data.numbers_by_size = False
        self.consensus.show()
        self.set_cohorts()

    @property
    def is_set_up(self) -> bool:
        """Whether it is known how many ranks there are, and who hosts whom."""
        return "exchange" in vars(self)

    @property
    def has_bank(self) -> bool:
        """Whether the Trainer's module is that of clients with rows: during a fit, and after it."""
        return "bank" in vars(self) and not self.is_set_aside

    @property
    def seed(self) -> int:
        """The seed of all streams of the federation; a resumed run goes on with that of the run that it resumes."""
        return self.given_seed if self.given_seed is not None else int(os.environ.get("PL_GLOBAL_SEED", 0))

    @seed.setter
    def seed(self, seed: int) -> None:
        self.given_seed = seed

    # ------------------------------------------------------------------------------------------------ derived from them

    @property
    def layout(self) -> Layout:
        """Which host has which clients."""
        return self.exchange.layout

    @property
    def peers(self) -> Any:
        """See ``Ranks.peers``."""
        return self.ranks.peers

    @property
    def num_clients(self) -> int:
        """N."""
        return self.layout.num_clients

    @property
    def client_ids(self) -> list[str] | None:
        """The ids of natural clients, unless they equal the clients' numbers."""
        ids = self.data.ids
        return None if ids is None or ids == [*map(str, range(len(ids)))] else ids

    @property
    def num_trained(self) -> int:
        """The clients from which cohorts are sampled: all but the new ones, which come last."""
        return self.num_clients - self.algorithm.new_clients

    @property
    def phases(self) -> list[Phase]:
        """The parts of a round."""
        return [*map(as_phase, self.algorithm.phases)]

    @property
    def _has_unequal_work(self) -> bool:
        """Whether clients may do different numbers of local epochs or steps; a turn is then one of them."""
        return self.participation.has_partial_work or self.client_options.changes_work

    @property
    def epochs_per_turn(self) -> int:
        """The unit in which phases count their passes over a client's data."""
        is_whole = all(phase.epochs is None for phase in self.phases) and not self._has_unequal_work
        return self.policy.local_epochs if is_whole else 1

    @property
    def steps_per_turn(self) -> int | None:
        """The unit in which phases count their local steps; None without ``local_steps``."""
        return 1 if self.policy.local_steps and self._has_unequal_work else self.policy.local_steps

    @property
    def whole_turns(self) -> int:
        """The most turns that a client takes in a phase, if clients do unequal work; else 1."""
        amounts = {None, *self.client_options.work.values()}
        turns = [self._turns_of(phase, work) for phase in self.phases if not phase.after_mix for work in amounts]
        return max(turns) if self._has_unequal_work else 1

    @property
    def has_even_turns(self) -> bool:
        """Whether every phase of every round takes one turn of each of its clients."""
        turns = [self._turns_of(phase) for phase in self.phases if not phase.after_mix]
        return self.participation.is_even and not self._has_unequal_work and turns == [1] * len(self.phases)

    def _turns_of(self, phase: Phase, work: int | None = None) -> int:
        """``work`` replaces the strategy's local epochs or steps."""
        if self.policy.local_steps:
            return (work or self.policy.local_steps) // (self.steps_per_turn or 1) * (phase.epochs or 1)
        return phase.epochs or (work or self.policy.local_epochs) // self.epochs_per_turn

    @property
    def cohort(self) -> np.ndarray:
        """The clients that take part in the present round, sorted, int64."""
        return self.cohort_of(self.round)

    def cohort_of(self, round: int) -> np.ndarray:
        """The same of the last round, or of any other if the rule does not look at the training."""
        phases = [cohort for phase, cohort in zip(self.phases, self.cohorts_of(round)) if not phase.after_mix]
        return phases[0] if len(phases) == 1 else np.unique(np.concatenate(phases))

    def cohorts_of(self, round: int) -> list[np.ndarray]:
        """The clients that train in each phase of such a round.

        Raises:
            ValueError: if there is nobody in one of them, or clients that do not exist.
        """
        key = round, self.num_clients, self.seed
        if key not in self._cohorts:
            rule = self.participation
            is_asked = rule.looks and round == self.round
            chosen = rule.choose(self) if is_asked else rule.cohort(round, self.num_trained, self.seed)
            cohorts = self._cohorts_of_phases(self._checked(chosen, type(rule).__name__, f"round {round}"), round)
            self._cohorts = {k: kept for k, kept in self._cohorts.items() if k[0] >= self.round - 1} | {key: cohorts}
        return self._cohorts[key]

    def _cohorts_of_phases(self, cohort: np.ndarray, round: int) -> list[np.ndarray]:
        algorithm, cohort, is_planned = self.algorithm, cohort[cohort < self.num_trained], "sampler" in vars(self)

        def of_phase(phase: Phase) -> np.ndarray:
            if phase.after_mix:
                clients = algorithm.clients_after_mix(round, self.num_clients) if is_planned else cohort[:0]
                return np.unique(clients).astype(np.int64)
            who, when = f"{type(algorithm).__name__}.cohort_of_phase", f"the phase {phase!r} of round {round}"
            return self._checked(algorithm.cohort_of_phase(phase, cohort, round), who, when)

        return [*map(of_phase, self.phases)]

    def _checked(self, chosen: np.ndarray, who: str, when: str) -> np.ndarray:
        """A cohort, sorted, int64."""
        cohort = np.unique(np.asarray(chosen, dtype=np.int64))
        # A fault-tolerant rank knows only of the clients that it has trained.
        somebody = len(cohort) or self.ranks.is_elastic or self.participation.may_be_empty
        if not somebody or (cohort[:1] < 0).any() or (cohort[-1:] >= self.num_clients).any():
            raise ValueError(
                f"{who} has chosen the cohort {cohort.tolist()[:10]} for {when}, but it must name one or more of the "
                f"clients 0 .. {self.num_clients - 1}."
            )
        return cohort

    def turns_in(self, round: int) -> np.ndarray:
        """How many turns each client takes in each phase of a round, int64 ``[phases, N]``."""
        cohorts = self.cohorts_of(round)
        return self._turns(round, cohorts, [self.participation.turns(round, cohort) for cohort in cohorts])

    def forecast_turns(self, round: int, sampled: Mapping[int, int]) -> np.ndarray:
        """The same for a later round, from the turns that the participation forecasts for each sampled client."""
        cohorts = self._cohorts_of_phases(np.array(sorted(sampled), dtype=np.int64), round)
        counts = [[sampled.get(client, 1) for client in cohort.tolist()] for cohort in cohorts]
        return self._turns(round, cohorts, counts)

    def _turns(self, round: int, cohorts: list[np.ndarray], counts: Sequence[Sequence[int]]) -> np.ndarray:
        turns = np.zeros((len(cohorts), self.num_clients), dtype=np.int64)
        for row, phase, cohort, count in zip(turns, self.phases, cohorts, counts):
            whole = np.full(len(cohort), self._turns_of(phase))
            if work := self.client_options.work:
                whole[:] = [self._turns_of(phase, work.get(client)) for client in cohort.tolist()]
            done = whole
            if self.participation.has_partial_work and not phase.after_mix:
                for amount in np.unique(whole).tolist():
                    completed = self.participation.completed(round, cohort, self.seed, amount)
                    done = np.where(whole == amount, completed, done)
            row[cohort] = np.asarray(count) * done
        return turns

    def counted_turns(self, turns: np.ndarray) -> np.ndarray:
        """Those of a round's turns that advance the clients' positions in their data."""
        return counted_turns(self.phases, turns)

    def takes_part(self, round: int) -> bool:
        """Whether this rank's clients train in a round; collective within a site."""
        return all(extension.takes_part(round) for extension in self.extensions)

    @property
    def has_asked_rule(self) -> bool:
        """Whether a rule that looks at the training has already chosen the present round's cohort."""
        return self.participation.looks and (self.round, self.num_clients, self.seed) in self._cohorts

    def set_cohorts(self, cohorts: list[np.ndarray] | None = None) -> None:
        """Go on with those of the present round of an interrupted run; None: ask the rule again, which has changed."""
        self._cohorts = {} if cohorts is None else {(self.round, self.num_clients, self.seed): cohorts}

    @property
    def contributors(self) -> np.ndarray:
        """Those of the cohort that were not dropped, sorted, int64."""
        return np.setdiff1d(self.cohort, self.dropped)

    @property
    def contributing_slots(self) -> list[int]:
        """The row numbers of this rank's contributors."""
        clients = np.setdiff1d(self.exchange.share_of(self.cohort), self.dropped)
        return [self.bank.slot(client) for client in clients.tolist()]

    @property
    def local_steps(self) -> np.ndarray:
        """Optimizer steps that each client of the cohort takes in the present round, int64 ``[cohort]``."""
        return self.steps_of(self.cohort)

    def steps_of(self, clients: np.ndarray) -> np.ndarray:
        """The same of any clients; of an idle one what a turn would be, so that nobody divides by 0."""
        steps_in, turns = self.sampler.work.optimizer_steps_per_phase, self.turns_in(self.round)
        turns = turns[[not phase.after_mix for phase in self.phases]]
        turns[0, ~turns.any(axis=0)] = 1
        each = [
            sum(steps_in(self.sampler.sizes[client], of_phase) for of_phase in turns[:, client]) for client in clients
        ]
        steps = np.array(each, dtype=np.int64)
        return steps if (most := self.position.most_steps) is None else np.minimum(steps, most)

    @property
    def rows(self) -> Tensor:
        """What algorithms see of the clients' parameters, ``[C, P]``: all columns but those of ``own_parameters``."""
        return self.bank.shared_rows

    @property
    def layers(self) -> list[Layer]:
        """The tensors that such a row consists of, in order."""
        return self.bank.shared_layers

    def align_parameters(self) -> None:
        """Call between the engine's work on the bound model and user code; see ``Rows.align``."""
        if self.has_bank:
            self.bank.rows.align()

    def over_shards(self, tensor: Tensor) -> Tensor:
        """The sum over whole rows of what was summed over this rank's columns; a collective call."""
        return self.sharding.reduce(tensor)

    @property
    def may_have_own_values(self) -> bool:
        """False if it is known that no client of any rank has changed the module outside its rows."""
        return self.status.of_any is None or self.status.of_any["own values"]

    @property
    def may_undo_steps(self) -> bool:
        """Whether the algorithm may undo what a round has done to float buffers."""
        return self.algorithm.gathers_gradients or self.algorithm.settles_nonfinite
