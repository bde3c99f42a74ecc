"""What the rooms of the engine share: who the clients are, where the run has come to, and what was decided beforehand.

It knows neither Lightning nor any strategy. Everybody reads; each field has one writer, and a checkpoint that restores:

====================================================== ===============================================================
field                                                  writer
====================================================== ===============================================================
``algorithm``, ``policy``, ``participation``,          ``strategy.py``, in the constructor
``clock``, ``rules``, ``local_privacy``
``ranks``, ``exchange``, ``sharding``                  ``trainer/processes.py``, at set-up
``bank``, ``state``, ``sampler``, ``shards``, ``seed`` ``strategy.py``, at set-up and from the training loader
``round``, ``joint_index``, ``epoch_start``,           ``rounds/``
``most_steps``, ``dropped``, ``turns``,
``buffers_before``
``consensus_is_stale``                                 ``steps/joint_step.py`` sets it, ``rounds/consensus.py`` clears
``consensus_is_shown``                                 ``rounds/consensus.py`` sets it, ``rounds/written.py`` clears
``joint_batch``                                        ``trainer/hooks.py``, when a batch has come
``looks_at_updates``                                   a callback sets it, before a round's last local step
``requests``                                           ``checkpoints/preemption.py``
``status``                                             ``rounds/status.py``
``update_coherence``                                   ``rounds/ends.py``
``first_round``                                        ``rounds/catching_up.py``
====================================================== ===============================================================

Shapes: N = clients, C = clients on this rank that have rows at present, P = numbers in a row.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

import numpy as np
import torch
from torch import Tensor

from lightning_fed.compression import Layer
from lightning_fed.federation.algorithm import Algorithm
from lightning_fed.federation.clients.applied_rates import AppliedRates
from lightning_fed.federation.clients.bank import ClientBank
from lightning_fed.federation.clients.shard_checks import ShardChecks
from lightning_fed.federation.clients.sharding import Sharding
from lightning_fed.federation.clients.state import DeclaredState
from lightning_fed.federation.elastic.peers import Peers
from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.federation.exchange.ranks import Ranks
from lightning_fed.federation.extension import Extension
from lightning_fed.federation.plan.joint_batch import JointBatch
from lightning_fed.federation.plan.layout import Layout
from lightning_fed.federation.plan.local_privacy import LocalPrivacy
from lightning_fed.federation.plan.participation import Participation
from lightning_fed.federation.plan.phases import Phase, as_phase, counted_turns
from lightning_fed.federation.plan.sampler import ClientBatchSampler
from lightning_fed.federation.plan.sources.client_sources import ClientSources
from lightning_fed.federation.plan.virtual_clock import VirtualClock


@dataclass
class Policy:
    """What a strategy's constructor has decided; the only home of these settings.

    See :class:`~lightning_fed.federation.strategy.FederatedStrategy` for what they mean.
    """

    local_epochs: int = 1
    local_steps: int | None = None
    rounds_per_epoch: int | Literal["pass"] = 1
    optimizer_state: Literal["reset", "keep"] = "reset"
    float_buffers: Literal["mix", "local"] = "mix"
    evaluate: Literal["consensus", "clients", "both", "personal"] = "consensus"
    clients_per_step: int | Literal["auto"] = 1
    log_clients: bool = False
    rows_device: Literal["device", "cpu"] = "device"
    on_nonfinite: Literal["raise", "drop"] = "raise"
    own_parameters: Sequence[str] = ()
    schedule_by: Literal["trainer_steps", "client_steps"] = "trainer_steps"
    save_client_models: bool = True
    data: Literal["shared", "own"] = "shared"
    shard_client: bool = False


class Federation:
    """One federation, from the construction of its strategy on.

    Args:
        algorithm: whose methods a round calls.
        policy: see there.
        participation: the rule of the cohort.
        clock: simulated time, if it is counted.
        seed: of all streams; None: that of ``seed_everything``, else 0.

    Attributes:
        round: rounds that are over.
        joint_index: joint steps that are done in the present one.
        epoch_start: rounds that were over when the present epoch began.
        first_round: before which a fault-tolerant rank skips rounds, since it has the state that they lead to.
        is_seeded_alike: all ranks have called ``seed_everything`` with the same seed.
        has_met_peers: a fault-tolerant fit has started.
        applied_rates: the learning rates of the current round so far.
        most_steps: local steps after which the present round has ended early; None: it has not.
        dropped: int64, clients that were left out of the present round, because they were not finite.
        legacy_data_order: the run began in checkpoint format 1 and keeps its minibatches: the automatic IID split is
            unsorted, and idle clients also count a turn.
        client_ids: the ids of natural clients, unless they equal the clients' numbers.
        numbers_by_size: the run began when natural clients were numbered by size, and keeps that order.
        turns: int64 ``[N]``, that each client has taken before the present round: one in each phase in which it took
            part, unless the rule of the cohort says otherwise.
        shards: of all clients, the numbers of their samples; ranges if there is no common dataset.
        sources: of the minibatches, if the training data is iterated instead of indexed.
        buffers_before: float buffers as the round has found them, where an algorithm may undo its steps.
        consensus_is_stale: rows have changed since the consensus model was made.
        consensus_is_shown: on all ranks the module is the consensus model, and user code may have written into it.
        reckons: who counts on one optimizer step for each minibatch, such as SCAFFOLD; None: nobody.
        sharding: this rank's part of each of its clients, with ``shard_client=True``.
        shard_checks: of the sharded module, during a run.
        requests: what this rank asks of all at the end of the round, by name, such as to stop after a signal.
        status: between rounds, whether any rank has each request, or "own values"; None if that was not exchanged.
        is_set_aside: the module has other weights than the clients have left it, and is only evaluated.
        joint_batch: the newest one that the training loader has yielded.
        looks_at_updates: somebody wants to know the ``update_coherence`` of the present round.
        update_coherence: of the last round, see ``rounds/consensus.py``; None: nobody has asked, or it is not known.
    """

    def __init__(
        self,
        algorithm: Algorithm,
        policy: Policy,
        participation: Participation,
        clock: VirtualClock | None = None,
        seed: int | None = None,
    ) -> None:
        self.algorithm = algorithm
        self.policy = policy
        self.participation = participation
        self.clock = clock
        self._seed = seed
        self.rules: list[Any] = []
        self.local_privacy: LocalPrivacy | None = None
        self.extensions: list[Extension] = []
        self.ranks = Ranks()
        self.round = self.joint_index = self.epoch_start = self.first_round = 0
        self.is_seeded_alike = self.has_met_peers = False
        self.most_steps: int | None = None
        self.applied_rates = AppliedRates()
        self.dropped: np.ndarray = np.array([], dtype=np.int64)
        self.legacy_data_order = self.numbers_by_size = False
        self.turns: np.ndarray = np.array([], dtype=np.int64)
        self.shards: list[np.ndarray] = []
        self.client_ids: list[str] | None = None
        self.sources: ClientSources | None = None
        self.buffers_before = torch.empty(0)
        self.consensus_is_stale = False
        self.consensus_is_shown = True
        self.joint_batch = JointBatch(0, 0, False, [])
        self.looks_at_updates = False
        self.update_coherence: float | None = None
        self.reckons: str | None = None
        self.sharding: Sharding | None = None
        self.shard_checks: ShardChecks | None = None
        self.requests: dict[str, bool] = {}
        self.status: dict[str, bool] | None = None
        self.is_set_aside = False
        self._exchange: Exchange | None = None
        self._bank: ClientBank | None = None
        self._state: DeclaredState | None = None
        self._sampler: ClientBatchSampler | None = None
        self._cohorts: dict[tuple[int, int, int], list[np.ndarray]] = {}  # of each phase

    # -------------------------------------------------------------------------------- what exists from some moment on

    @property
    def is_set_up(self) -> bool:
        """Whether it is known how many ranks there are, and who hosts whom."""
        return self._exchange is not None

    @property
    def exchange(self) -> Exchange:
        """How the clients' rows meet. Exists from ``setup_distributed`` on."""
        assert self._exchange is not None, (
            "The exchange exists only in ranks that have started. After a fit in forked or spawned ranks, read "
            "trainer.callback_metrics['fed/bytes_sent']."
        )
        return self._exchange

    @exchange.setter
    def exchange(self, exchange: Exchange) -> None:
        self._exchange = exchange

    @property
    def has_bank(self) -> bool:
        """Whether the Trainer's module is that of clients with rows: during a fit, and after it."""
        return self._bank is not None and not self.is_set_aside

    @property
    def bank(self) -> ClientBank:
        """The clients of this rank. Exists from the set-up of a fit on."""
        assert self._bank is not None, "the clients' rows exist from the set-up of `fit` on"
        return self._bank

    @bank.setter
    def bank(self, bank: ClientBank) -> None:
        self._bank, self._state = bank, None  # state is that of certain clients

    @property
    def has_state(self) -> bool:
        """Whether the algorithm's state has been made."""
        return self._state is not None

    @property
    def state(self) -> DeclaredState:
        """What the algorithm keeps from round to round. Exists as long as the bank."""
        assert self._state is not None
        return self._state

    @state.setter
    def state(self, state: DeclaredState) -> None:
        self._state = state

    @property
    def sampler(self) -> ClientBatchSampler:
        """What plans the rounds. Exists from the first training loader on."""
        assert self._sampler is not None, "rounds are planned from the first training loader on"
        return self._sampler

    @sampler.setter
    def sampler(self, sampler: ClientBatchSampler) -> None:
        self._sampler = sampler
        if self.phases[-1].after_mix and not self.joint_index:  # they may depend on where epochs and the fit end
            self.set_cohorts()

    @property
    def seed(self) -> int:
        """The seed of all streams of the federation; a resumed run goes on with that of the run that it resumes."""
        return self._seed if self._seed is not None else int(os.environ.get("PL_GLOBAL_SEED", 0))

    @seed.setter
    def seed(self, seed: int) -> None:
        self._seed = seed

    # ------------------------------------------------------------------------------------------------ derived from them

    @property
    def layout(self) -> Layout:
        """Which host has which clients."""
        return self.exchange.layout

    @property
    def peers(self) -> Peers | None:
        """The other ranks of an elastic federation, during a fit, and at sites on their first ranks; else None."""
        return getattr(self.ranks, "peers", None)

    @property
    def num_clients(self) -> int:
        """N."""
        return self.layout.num_clients

    @property
    def num_trained(self) -> int:
        """The clients from which cohorts are sampled: all but the new ones, which come last."""
        return self.num_clients - self.algorithm.new_clients

    @property
    def phases(self) -> list[Phase]:
        """The parts of a round."""
        return [*map(as_phase, self.algorithm.phases)]

    @property
    def epochs_per_turn(self) -> int:
        """The unit in which phases count their passes over a client's data."""
        is_whole = all(phase.epochs is None for phase in self.phases) and not self.participation.has_partial_work
        return self.policy.local_epochs if is_whole else 1

    @property
    def steps_per_turn(self) -> int | None:
        """The unit in which phases count their local steps; None without ``local_steps``."""
        return 1 if self.policy.local_steps and self.participation.has_partial_work else self.policy.local_steps

    @property
    def whole_turns(self) -> int:
        """The turns of a phase that a client completes, if the participation lets clients stop early; else 1."""
        turns = [self._turns_of(phase) for phase in self.phases if not phase.after_mix]
        return max(turns) if self.participation.has_partial_work else 1

    @property
    def has_even_turns(self) -> bool:
        """Whether every phase of every round takes one turn of each of its clients."""
        turns = [self._turns_of(phase) for phase in self.phases if not phase.after_mix]
        return self.participation.is_even and turns == [1] * len(self.phases)

    def _turns_of(self, phase: Phase) -> int:
        steps = (self.policy.local_steps or 1) // (self.steps_per_turn or 1)
        return steps * (phase.epochs or self.policy.local_epochs // self.epochs_per_turn)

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
        algorithm, cohort, is_planned = self.algorithm, cohort[cohort < self.num_trained], self._sampler is not None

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
            done: Sequence[int] = [self._turns_of(phase)]
            if self.participation.has_partial_work and not phase.after_mix:
                done = self.participation.completed(round, cohort, self.seed, *done)
            row[cohort] = np.asarray(count) * done
        return turns

    def counted_turns(self, turns: np.ndarray) -> np.ndarray:
        """Those of a round's turns that advance the clients' positions in their data."""
        return counted_turns(self.phases, turns)

    def takes_part(self, round: int) -> bool:
        """Whether this rank's clients train in a round; collective within a site."""
        return all(extension.takes_part(round) for extension in self.extensions)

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
        return steps if self.most_steps is None else np.minimum(steps, self.most_steps)

    @property
    def rows(self) -> Tensor:
        """What algorithms see of the clients' parameters, ``[C, P]``: all columns but those of ``own_parameters``."""
        return self.bank.shared_rows

    @property
    def layers(self) -> list[Layer]:
        """The tensors that such a row consists of, in order."""
        return self.bank.shared_layers

    def over_shards(self, tensor: Tensor) -> Tensor:
        """The sum over whole rows of what was summed over this rank's columns; a collective call."""
        return tensor if self.sharding is None else self.sharding.reduce(tensor)

    @property
    def may_have_own_values(self) -> bool:
        """False if it is known that no client of any rank has changed the module outside its rows."""
        return self.status is None or self.status["own values"]

    @property
    def may_undo_steps(self) -> bool:
        """Whether the algorithm may undo what a round has done to float buffers."""
        return self.algorithm.gathers_gradients or self.algorithm.settles_nonfinite
