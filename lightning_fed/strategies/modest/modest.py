"""MoDeST: decentralized training with a fresh sample of nodes and a fresh committee of aggregators in every round.

Shapes: N = clients (the nodes), C = clients on this rank, P = numbers in a row.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING, Any, ClassVar, Literal

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.aggregation.robust import RobustMix
from lightning_fed.attacks import Attack
from lightning_fed.checks import check_kinds, given
from lightning_fed.constraints import OptionConstraints, members_of, without_own_row
from lightning_fed.federation.algorithm import RoundFacts
from lightning_fed.federation.checks.settings import check_undecided
from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.federation.exchange.robust_mixing import combined_row
from lightning_fed.federation.plan.availability import AlwaysOn, Availability
from lightning_fed.federation.plan.joint_batch import JointBatch
from lightning_fed.federation.plan.participation import Participation
from lightning_fed.federation.plan.sampler import ClientBatchSampler
from lightning_fed.federation.plan.task_sampler import TaskSampler
from lightning_fed.federation.plan.virtual_clock import VirtualClock
from lightning_fed.federation.strategy import FederatedStrategy
from lightning_fed.modest.rules import SIMULATION, Rules
from lightning_fed.modest.simulation import SEED_MODEL, FederationDied, Model, RoundPlan, Simulation
from lightning_fed.strategies.modest import live_rounds
from lightning_fed.strategies.modest.last_checkpoint import last_checkpoint
from lightning_fed.strategies.modest.models import Models
from lightning_fed.strategies.modest.step_counter import StepCounter

if TYPE_CHECKING:
    from lightning_fed.modest.live import LiveFederation

UNDER_WAY = (
    "weights were written into the module while the nodes of MoDeSTStrategy(on_peer_loss='drop') are training other "
    "models: write them before the fit, or in training_step or optimizer_step."
)


class MoDeSTStrategy(FederatedStrategy):
    """Decentralized training in which a hash selects each round's participants and aggregators.

    Every node keeps a *view* of who is a member and when each was last active, which accompanies every model. From its
    view alone, a node computes the participants S(k) and the aggregators A(k) of round k::

        order(k) = the members active within activity_window, sorted by md5("<node>-<k>")
        S(k)     = the first sample_size of order(k) that answer a ping
        A(k)     = the first num_aggregators of order(k) that answer a ping

        each i in S(k):     y_i <- the first average x_j that arrives
                            trains y_i on its own data, and sends it to A(k+1)
        each j in A(k+1):   waits for m = ceil(success_fraction sample_size) models
                            x_j <- (sum of these y_i) / m, and sends it to S(k+1)

    Three variants have been published. The defaults, and several aggregators, are those of the MoDeST code of 2023 (de
    Vos et al., arXiv 2302.13837v1). ``success_rounding="down"``, ``aggregation_timeout=300`` and ``min_models=3`` are
    what the Plexus code of 2025 adds. Restarts are ours: without them, a round whose aggregators all fail would never
    end, whatever the variant; they change nothing while nobody fails.

    Args:
        sample_size: s, nodes that train in a round.
        num_aggregators: a, nodes that average a round's models, each for itself. Participants train on the first
            average that reaches them.
        success_fraction: share of the sample whose models an aggregator waits for. A sample that was found to be
            shorter than ``sample_size`` counts as it was found.
        success_rounding: whether that share is rounded ``"up"`` or ``"down"`` to a number of models.
        aggregation_timeout: seconds after its first model at which an aggregator goes on with ``min_models`` or more,
            or drops what it has; by default it waits.
        min_models: minimum number of models to aggregate after ``aggregation_timeout``.
        ping_timeout: seconds in which a node answers a ping, or is replaced by the next in hash order.
        activity_window: rounds without activity after which a node is no longer asked; by default 50, or
            ``N / s (ln N + 5)`` if that is more, so that nodes are not forgotten while they wait for their turn.
        restart_timeout: seconds without any progress after which the newest model that a live node has is sent to a
            new sample.
        availability: when nodes are online; by default always.
        robust: a robust aggregator that replaces the mean, see :mod:`lightning_fed.aggregation.robust`; by default
            none.
        attack: simulated Byzantine clients, see :mod:`lightning_fed.attacks`; by default none.
        **federation: see :class:`~lightning_fed.federation.strategy.FederatedStrategy`; ``participation`` is decided by
            the protocol.

    Raises:
        ValueError: if a setting is out of range.
    """

    shared = ("models",)
    client_means: ClassVar[Mapping[str, str]] = {}
    supports_fault_tolerance = True
    _takes_tasks = False

    def __init__(
        self,
        sample_size: int = 10,
        num_aggregators: int = 1,
        success_fraction: float = 1.0,
        success_rounding: Literal["up", "down"] = "up",
        aggregation_timeout: float | None = None,
        min_models: int = 3,
        ping_timeout: float = 5.0,
        activity_window: int | None = None,
        restart_timeout: float = 60.0,
        availability: Availability | None = None,
        robust: RobustMix | None = None,
        attack: Attack | None = None,
        **federation: Any,
    ) -> None:
        self.rules = Rules(
            sample_size=sample_size,
            num_aggregators=num_aggregators,
            success_fraction=success_fraction,
            success_rounding=success_rounding,
            aggregation_timeout=aggregation_timeout,
            min_models=min_models,
            ping_timeout=ping_timeout,
            activity_window=activity_window,
            restart_timeout=restart_timeout,
        )
        check_undecided(federation, participation="it is MoDeST's sample, whose size is sample_size")
        check_kinds(Availability, **given(availability=availability))
        check_kinds(RobustMix, **given(robust=robust))
        check_kinds(Attack, **given(attack=attack))
        super().__init__(participation=HashSample(self), ping_timeout=ping_timeout, **federation)
        self.availability = availability or AlwaysOn()
        self.robust = robust
        self.attack = attack
        self._check_constraints()
        if robust is not None:
            if robust.is_centered:
                raise ValueError(
                    f"robust={robust!r} needs a center, which MoDeST's changing aggregators do not keep. Use "
                    "CoordinateMedian, TrimmedMean, GeometricMedian or Krum."
                )
            fewest, setting = self.rules.fewest_models()
            robust.check(
                fewest, f"that is what an aggregator waits for; raise {setting}, or expect fewer Byzantine clients"
            )
        self._simulation: Simulation | None = None
        self._is_live = False  # the protocol runs between processes; at a site, on its first rank
        self._live: LiveFederation | None = None
        self._trained_here: dict[int, set[int]] = {}

    def option_constraints(self) -> list[OptionConstraints]:
        """What the settings need of each other, and what they break."""
        simulated = members_of(
            SIMULATION,
            availability=None if isinstance(self.availability, AlwaysOn) else self.availability,
            clock=self.clock,
            evaluate=self.evaluate,
            rounds_per_epoch=self.rounds_per_epoch,
        )
        return [
            without_own_row(type(self).__name__),
            *super().option_constraints(),
            *members_of(robust=self.robust, attack=self.attack),
            *(simulated if self.is_elastic else []),  # one rank alone simulates, whatever may happen to it
        ]

    # ------------------------------------------------------------------------------------------------------ protocol

    @property
    def simulation(self) -> Simulation:
        """The protocol, played by symbols; the same on every rank. Exists from the first training loader on."""
        if self._simulation is None:
            self._simulation = self._new_simulation()
        return self._simulation

    def _new_simulation(self) -> Simulation:
        """A simulation that stands before the first round."""
        work, sizes = self.sampler.work, self.sampler.sizes
        return Simulation(
            num_clients=self.num_clients,
            rules=self.rules,
            availability=self.availability,
            clock=self.clock,
            model_bytes=self.bank.row_bytes if self.float_buffers == "mix" else self.bank.rows.row_bytes,
            local_steps=lambda client: work.optimizer_steps_per_round(sizes[client]),
            seed=self.seed,
            queues_uploads=self.models.queues_uploads,
        )

    def replay(self, rounds: int) -> list[RoundPlan]:
        """What happens in the first so many rounds, simulated once more; past plans are not kept.

        Raises:
            FederationDied: if the federation does not get through them.
        """
        simulation = self._new_simulation()
        return [simulation.plan(round + 1) for round in range(rounds)]

    def plan(self, round: int) -> RoundPlan:
        """What happens in one of the engine's rounds, which are numbered from 0: this one, the last, or a later one.

        Raises:
            LookupError: if the round is over for longer.
            RuntimeError: if the federation has died out; names the last checkpoint.
        """
        try:
            return self.simulation.plan(round + 1)
        except FederationDied as death:
            assert self.lightning_module is not None
            raise RuntimeError(f"{death}: {last_checkpoint(self.lightning_module.trainer)}.") from None

    def trained_in(self, round: int) -> Collection[int]:
        """The clients that train in a round; between real processes, those of this rank that have begun to."""
        return self._trained_here.get(round, ()) if self._is_live else self.plan(round).starts

    def setup_distributed(self) -> None:
        if self.is_elastic and self.federation.policy.schedule_by == "client_steps":
            raise ValueError(
                "schedule_by='client_steps' needs each round's cohort, which no MoDeST rank knows with "
                "on_peer_loss='drop'. Remove the setting, and schedule by epoch."
            )
        assert self.lightning_module is not None
        interval = getattr(self.lightning_module.trainer, "val_check_interval", None)
        if self.is_elastic and self.layout.site_ranks and (type(interval), interval) != (float, 1.0):
            raise ValueError(
                "Fault-tolerant MoDeST sites take different numbers of Trainer steps, so they cannot validate together "
                "within a round. Remove val_check_interval."
            )
        self.availability.validate(self.num_clients)
        self._check_constraints()  # again: only now it is known whether there are several ranks
        super().setup_distributed()
        if self.attack is not None:
            self.attack.validate(self.num_clients)

    # ------------------------------------------------------------------------------------------------------ numbers

    def setup_algorithm(self, rows: Tensor, exchange: Exchange) -> None:
        if (
            self._live
            and self._is_under_way()
            and not torch.equal(self._live.first_model, live_rounds.model_of_module(self))
        ):
            raise ValueError(UNDER_WAY)
        self._simulation = None
        model, buffers, _ = (vector.to(rows.device) for vector in self.bank.consensus)
        is_private = self.float_buffers == "local" and self.federation.ranks.are_sites
        self.models = Models([model[: rows.shape[1]].clone(), *([] if is_private else [buffers.clone()])])

    def start_round(self, rows: Tensor, buffers: Tensor, exchange: Exchange) -> None:
        if self._is_live:
            self._trained_here = {at: clients for at, clients in self._trained_here.items() if at + 1 >= self.round}
            return
        starts = self.plan(self.round).starts  # first, since a new simulation still needs its earlier rounds
        self.simulation.forget_before(self.round)  # which keeps the round before this one: its numbers count from 1
        matrices = [rows, buffers] if self.float_buffers == "mix" else [rows]
        for source in {model for model in starts.values() if model.is_trained}:  # a restart from somebody's own model
            one = np.eye(1, self.num_clients, source.client)[0]
            self.models.vectors[source] = [exchange.average(matrix, one) for matrix in matrices]
        self._place_starts(matrices, exchange)

    def _place_starts(self, matrices: list[Tensor], exchange: Exchange) -> None:
        """``x_i <- the aggregated model that reached it`` for this rank's clients that train in this round."""
        for client, model in self.plan(self.round).starts.items():
            if client in exchange.clients:
                # After resuming without the saved state or with other sites, the newest model stands for the averages.
                vectors = self.models.vectors.get(model) or self.models.vectors[self.models.newest]
                for matrix, vector in zip(matrices, vectors):
                    matrix[client - exchange.clients.start] = vector

    def corrupt_rows(self, rows: Tensor, exchange: Exchange) -> None:
        if self.attack is None:
            return
        began = rows.clone()
        self._place_starts([began], exchange)
        self.attack.corrupt(rows, began, exchange, self.cohort, (self.seed, self.round))

    def pass_time(self, clock: VirtualClock, cohort: np.ndarray, local_steps: np.ndarray) -> None:
        plan = self.plan(self.round)
        clock.now[:] = plan.ended
        clock.training_seconds += plan.training_seconds

    def mix(self, rows: Tensor, exchange: Exchange) -> None:
        if self._live is not None:
            live_rounds.adopt_newest(self, self._live, self.models, exchange)
            return
        starts = self._next_starts()  # first, for an average of this round may still be added meanwhile
        plan, next_round = self.plan(self.round), self.round + 2
        exchange.sent_bytes += plan.sent_bytes
        averages = [Model(next_round, aggregator, False) for aggregator in plan.averages]
        newest = next((model for model in averages if model in starts), averages[0])
        used = {newest, *starts}.intersection(averages)
        self.models.replace(newest, {model: [self._average(rows, model, exchange)] for model in used})

    def _next_starts(self) -> set[Model]:
        """The models from which the next round begins; none if the federation dies in it, which is told then."""
        try:
            return set(self.simulation.plan(self.round + 2).starts.values())
        except FederationDied:
            return set()

    def mix_buffers(self, buffers: Tensor, exchange: Exchange) -> None:
        for model, vectors in self.models.vectors.items():
            if self._live is None and model != SEED_MODEL:
                vectors.append(self._average(buffers, model, exchange))

    def overwrite(self, changed: Tensor, model: Tensor) -> None:
        if self._is_live:
            raise ValueError(UNDER_WAY)
        for known, *_ in self.models.vectors.values():
            known.copy_(torch.where(changed, model.to(known), known))

    def _averaged_buffers(self) -> list[Tensor]:
        return [each for vectors in self.models.vectors.values() for each in vectors[1:]]

    def overwrite_buffers(self, changed: Tensor, buffers: Tensor) -> None:
        for vectors in self.models.vectors.values():
            for known in vectors[1:]:  # of models that have met; not with float_buffers="local"
                known.copy_(torch.where(changed, buffers.to(known), known))

    def _average(self, rows: Tensor, model: Model, exchange: Exchange) -> Tensor:
        """``1/m sum`` of the m models that arrived at an aggregator, or what the robust rule makes of them; ``[P]``."""
        if self.robust is not None:
            return combined_row(self.robust, rows, self._weights(model), exchange, (self.seed, self.round))
        return exchange.average(rows, self._weights(model))

    def _weights(self, model: Model) -> np.ndarray:
        """Of the clients in an average, ``[N]``."""
        contributors = np.array(self.plan(self.round).averages[model.client])
        kept = np.setdiff1d(contributors, self.dropped)
        contributors = kept if len(kept) else contributors  # if all were dropped, their rows are the mean of the others
        weights = np.zeros(self.num_clients)
        weights[contributors] = 1 / len(contributors)
        return weights

    def consensus(self, rows: Tensor, exchange: Exchange) -> Tensor:
        """The average that was done first, of those on which somebody goes on to train."""
        return self.models.vectors[self.models.newest][0]

    def consensus_buffers(self, buffers: Tensor, exchange: Exchange) -> Tensor:
        mixed = self.float_buffers == "mix" and len(self.models.vectors[self.models.newest]) == 2
        return self.models.vectors[self.models.newest][1] if mixed else super().consensus_buffers(buffers, exchange)

    # --------------------------------------------------------------------------------------------------------- facts

    def round_facts(self, round: int) -> RoundFacts:
        if self._is_live:
            return RoundFacts({} if self._live is None else self._live.counts_of_round())
        plan = self.plan(round)
        numbers = {
            "live_nodes": plan.live,
            "aggregators": len(plan.averages),
            "ping_timeouts": plan.ping_timeouts,
            "models_received": plan.models_received,
            "restarts": plan.restarts,
            "round_seconds": plan.ended - plan.began,
        }
        return RoundFacts(numbers, list(plan.averages), plan.joined, plan.left, plan.offline)

    # ---------------------------------------------------------------------------------------------- real processes

    def make_sampler(self, loader: DataLoader[Any], **plan: Any) -> ClientBatchSampler:
        if not self.is_elastic:
            sampler = super().make_sampler(loader, **plan)
            if self.clock is not None and self._simulation is not None and self.round:
                warn_of_other_steps(self._simulation, sampler)
            return sampler
        self._is_live = True
        if self.peers is not None and not self._is_under_way():
            self._live = live_rounds.start_nodes(self, self.rules)
        lookahead = 1 + (loader.num_workers * (loader.prefetch_factor or 0) if plan["indexed"] else 0)
        return TaskSampler(self._take, lookahead, is_training=lambda: self._takes_tasks, **plan)

    def on_train_start(self) -> None:
        super().on_train_start()
        if self.is_elastic:
            self.fit.patches.set(self, "_takes_tasks", True)
            StepCounter(self.fit).install()

    def _is_under_way(self) -> bool:
        """Whether nodes run already in this fit, which has a network of its own."""
        return self._live is not None and self.peers is not None and self._live.network is self.peers.network

    def _take(self, round: int) -> list[int] | None:
        """Wait for clients of this rank to train in a round, and give them the models from which they start."""
        clients = live_rounds.receive_tasks(self, self._live, round)
        if clients is not None:
            self._trained_here.setdefault(round, set()).update(clients)
            self.federation.set_cohorts()
        return clients

    def after_joint_step(self, joint: JointBatch) -> None:
        """Send out the models of clients that have done their work."""
        if self._live is not None and joint.parts:
            live_rounds.send_trained(self, self._live, joint)


def warn_of_other_steps(simulation: Simulation, sampler: ClientBatchSampler) -> None:
    """The simulation plans rounds before their data is loaded, so it cannot follow a new loader."""
    steps = map(sampler.work.optimizer_steps_per_round, sampler.sizes)
    if any(now != simulation.local_steps(client) for client, now in enumerate(steps)):
        rank_zero_warn(
            "The new training data changes the clients' numbers of steps, but MoDeST's clock keeps those of the first "
            "loader. Simulated times are wrong, and a resumed fit may choose other clients. Set local_steps."
        )


class HashSample(Participation):
    """Who trains in a round, as MoDeST's protocol decides it."""

    plans_local_work = True

    def __init__(self, strategy: MoDeSTStrategy) -> None:
        self.strategy = strategy

    def cohort(self, round: int, num_clients: int, seed: int) -> np.ndarray:
        return np.array(sorted(self.strategy.trained_in(round)), dtype=np.int64)

    def forecast(self, rounds: int, num_clients: int, seed: int) -> list[dict[int, int]] | None:
        if self.strategy.is_elastic or not self.strategy.federation.has_bank:
            return None
        try:
            return [dict.fromkeys(plan.starts, 1) for plan in self.strategy.replay(rounds)]
        except FederationDied:
            return None

    def validate(self, num_clients: int) -> None:
        if self.strategy.rules.sample_size > num_clients:
            raise ValueError(
                f"sample_size={self.strategy.rules.sample_size} is larger than num_clients={num_clients}: add clients, "
                f"or pass MoDeSTStrategy(sample_size={num_clients}) or less."
            )
