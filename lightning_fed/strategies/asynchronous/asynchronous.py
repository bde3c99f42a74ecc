"""The base of servers that do not wait: they act whenever clients' work arrives, in virtual time.

Who arrives when does not depend on models. So the :class:`~.timeline.Timeline` is simulated first, and clients are
trained when their work is about to arrive, from the model that the server had sent them.

Shapes: N = clients, C = clients on this rank that have rows, P = numbers in a row, B = float buffer numbers.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Sequence
from typing import Any, ClassVar, Literal, Protocol, override

import numpy as np
import torch
from torch import Tensor

from lightning_fed._lightning import rank_zero_warn
from lightning_fed._lightning.patches import Patch
from lightning_fed.constraints import OptionConstraints
from lightning_fed.federation.algorithm import Arrival, RoundFacts
from lightning_fed.federation.checks.settings import check_undecided
from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.plan.participation import Participation
from lightning_fed.federation.plan.step_counts import certain_rounds
from lightning_fed.federation.plan.virtual_clock import VirtualClock
from lightning_fed.strategies.asynchronous.timeline import Moment, Timeline
from lightning_fed.strategies.server.server import ServerStrategy
from lightning_fed.strategies.server.step_check import UNTRAINED
from lightning_fed.strategies.weights.fedau import FedAU
from lightning_fed.strategies.weights.ida import IDA

COHORTS_BY_ARRIVAL = {"uniform_cohorts": "leave out {it}"}
MAX_CHECKED_ROUNDS = 1000


class AsynchronousStrategy(ServerStrategy):
    """Base class for asynchronous federated learning: clients train at their own pace, and the server does not wait.

    A round, by default one Lightning epoch, is an interval of virtual time in which the fastest client reports once and
    no client reports twice. The server may update the global model several times per round. The version at the end of
    the round is validated, logged and saved.

    Subclasses implement :meth:`server_step`, which is called at each :class:`~.timeline.Moment`.

    Args:
        **server: see :class:`~lightning_fed.strategies.server.server.ServerStrategy`; ``clock`` is required and
            determines which clients take part.

    Attributes:
        sends: whether clients send their ``"models"`` y_i, or the ``"changes"`` from their starting models.
        moment: the current server event, available in :meth:`server_step`.

    Raises:
        ValueError: if there is no clock, or a setting is out of range.
    """

    shared, own = ("timeline",), ("start", "start_buffers")
    sends: ClassVar[Literal["changes", "models"]] = "changes"
    _buffers_updates: ClassVar[bool] = False  # so a step is due even if the last arrival is dropped
    timeline: Timeline
    moment: Moment
    start: Tensor
    start_buffers: Tensor

    def __init__(self, **server: Any) -> None:
        name = type(self).__name__
        by_clock = "the clock determines which clients take part"
        check_undecided(server, cohort_size=by_clock, cohort_fraction=by_clock, participation=by_clock)
        if server.get("clock") is None:
            raise ValueError(
                f"{name} needs a clock to order the client updates in virtual time. Set clock=VirtualClock(...), with "
                "a distribution for seconds_per_step to simulate stragglers."
            )
        super().__init__(cohort_size=None, cohort_fraction=None, participation=ByArrival(self), **server)

    def option_constraints(self) -> list[OptionConstraints]:
        """The constraints that the compatibility check applies to the options."""
        return [OptionConstraints(type(self).__name__, breaks=COHORTS_BY_ARRIVAL), *super().option_constraints()]

    # -------------------------------------------------------------------------------------- what an algorithm writes

    @abstractmethod
    def server_step(self, messages: Tensor) -> None:
        """Update the global model with the messages that arrive at this :attr:`moment`, or buffer them.

        Args:
            messages: the messages of this rank's clients, ``[C, P]``; :meth:`collect` sums those that have arrived.
        """

    def go_on(self, y: Tensor) -> Tensor:
        """Return the models that reporting clients continue from, given their trained ones ``[M, P]``; by default x."""
        return self.x

    def new_timeline(self) -> Timeline:
        """Create the schedule of server events; by default one per arrival."""
        return Timeline(self.num_clients, self.seconds_of)

    # ---------------------------------------------------------------------------------------------- what it is given

    def collect(self, messages: Tensor, d: np.ndarray | float = 1.0) -> Tensor:
        """``sum_i d_i m_i`` over the clients that have arrived, ``[P]``; d are weights ``[N]``, or one for all."""
        weights = np.zeros(self.num_clients)
        weights[self.arrived] = np.broadcast_to(d, weights.shape)[self.arrived]
        return self.exchange.upload_mean(messages, weights, self.x.dtype)

    @property
    def arrived(self) -> np.ndarray:
        """Indices of the clients whose updates arrive at this moment, excluding dropped clients; int64."""
        return np.setdiff1d(self.moment.clients, self.dropped).astype(np.int64)

    @property
    def staleness(self) -> np.ndarray:
        """s_i, the number of server updates since each arriving client started; 0 for other clients, ``[N]``."""
        staleness = np.zeros(self.num_clients)
        staleness[self.moment.clients] = self.moment.version - np.array(self.moment.began)
        return staleness

    @property
    def p(self) -> np.ndarray:
        """p_i, each client's weight among all N, of sum 1; ``[N]``."""
        weights = np.array(self.client_weights.of(np.arange(self.num_clients), self.federation), dtype=np.float64)
        return weights / weights.sum()

    def seconds_of(self, client: int, turns: int = 1) -> float:
        """tau_i, the virtual seconds from sending the global model to receiving the client's update."""
        assert self.clock is not None
        seconds = self.seconds_until_it_asks(client, turns) + self.clock.upload_seconds(client, self._message_bytes)
        if not seconds:
            raise ValueError(
                f"client {client} takes no time on the virtual clock, so it would send infinitely many updates. Set "
                "seconds_per_step or latency above 0."
            )
        return seconds

    def seconds_until_it_asks(self, client: int, turns: int = 1) -> float:
        """Like :meth:`seconds_of`, for a client that requests the model without uploading an update."""
        assert self.clock is not None
        steps = self.sampler.work.optimizer_steps_per_phase(self.sampler.sizes[client], turns)
        return self.clock.download_seconds(client, self._message_bytes) + self.clock.compute_seconds(client, steps)

    @property
    def _message_bytes(self) -> int:
        return self.exchange.message_bytes(self.federation.rows)

    # ---------------------------------------------------------------------------------------- what the engine calls

    @override
    def setup_distributed(self) -> None:
        super().setup_distributed()
        self.exchange.clock = None  # the timeline knows what transfers take

    def initial_state(self, name: str, zeros: Tensor) -> Any:
        if name == "start":
            return self.bank.consensus[0][: len(zeros)].to(self.federation.rows)
        return self.bank.consensus[1] if name == "start_buffers" else super().initial_state(name, zeros)

    def setup_algorithm(self, rows: Tensor, exchange: Exchange) -> None:
        super().setup_algorithm(rows, exchange)
        self.timeline = self.new_timeline()

    def start_round(self, rows: Tensor, buffers: Tensor, exchange: Exchange) -> None:
        """Restore each client's starting model, which may be stale."""
        weights = self.client_weights
        if isinstance(weights, FedAU) or (isinstance(weights, IDA) and not self._all_arrive()):
            raise ValueError(f"weighting={weights!r} needs synchronous rounds. Use weighting='samples' or 'uniform'.")
        self.timeline.moments(self.round)  # weights written before the first step have reset it
        self.timeline.forget_before(self.round - 1)
        exchange.server_bytes += len(self.cohort) * exchange.message_bytes(rows)
        slots = self.federation.contributing_slots
        rows[slots] = self.start[slots]
        if self.float_buffers == "mix":
            buffers[slots] = self.start_buffers[slots]

    def _all_arrive(self) -> bool:
        """Whether every client arrives in this round; in the first, also in those that are sure to follow."""
        cohorts = list[Any]([self.cohort])
        if self.round == 0:
            rounds = min(certain_rounds(self._connected_module.trainer, self.sampler), MAX_CHECKED_ROUNDS)
            cohorts += self.participation.forecast(rounds, self.num_clients, self.seed) or []
        return all(len(cohort) == self.num_clients for cohort in cohorts)

    def pass_time(self, clock: VirtualClock, cohort: np.ndarray, local_steps: np.ndarray) -> None:
        for moment in self.timeline.moments(self.round):
            clock.now[moment.clients] = clock.server_now = moment.seconds
        clock.training_seconds += sum(map(clock.compute_seconds, cohort.tolist(), local_steps.tolist()))

    def starts(self, rows: Tensor) -> Tensor:
        return self.start.to(rows)

    def mix(self, rows: Tensor, exchange: Exchange) -> None:
        self.clip_updates(rows, self.start)
        messages = rows - self.start if self.sends == "changes" else rows
        for moment in self.timeline.moments(self.round):
            self.moment = moment
            if (len(self.arrived) or (self._buffers_updates and moment.is_step)) and not moment.is_midway:
                with self._step_check.watch(self.server, self.round), Patch(self.server, "_steps_are_rounds", False):
                    self.server_step(messages)
            slots = self._slots()
            self.start[slots] = self.go_on(rows[slots]).to(self.start)
        self.server._end_round()

    def mix_buffers(self, buffers: Tensor, exchange: Exchange) -> None:
        """Average float buffers: ``b <- b + sum_i p_i (b_i - b_0)``, with b_0 from the start of the round."""
        is_infinite = self.server_buffers.isinf()  # as in a mask or an unused observer; these take the arrivals' mean
        changes = buffers - self.server_buffers.masked_fill(is_infinite, 0)
        for moment in self.timeline.moments(self.round):
            self.moment = moment
            slots = self._slots()
            if moment.is_midway:
                self.start_buffers[slots] = buffers[slots]
            else:
                step, share = self.collect(changes, self.p).to(buffers), float(self.p[self.arrived].sum())
                self.server_buffers = torch.where(is_infinite & (share > 0), step / share, self.server_buffers + step)
                self.start_buffers[slots] = self.server_buffers

    @override
    def on_train_end(self) -> None:
        super().on_train_end()
        if hasattr(self, "moment") and not (self.moment.version or self.moment.is_step):
            rank_zero_warn(UNTRAINED)

    def _slots(self) -> list[int]:
        """The rows of those clients of this rank that have arrived."""
        bank = self.bank
        here = [client for client in self.moment.clients if not bank.keeps_rows or client in bank.clients]
        return [bank.slot(client) for client in here if bank.has_row(client)]

    def overwrite(self, changed: Tensor, model: Tensor) -> None:
        super().overwrite(changed, model)
        self.federation.state.overwrite("start", changed, model)

    def _averaged_buffers(self) -> list[Tensor]:
        return [self.server_buffers, self.start_buffers]

    def overwrite_buffers(self, changed: Tensor, buffers: Tensor) -> None:
        super().overwrite_buffers(changed, buffers)
        self.federation.state.overwrite("start_buffers", changed, buffers)

    def round_facts(self, round: int) -> RoundFacts:
        moments = self.timeline.moments(round)
        arrivals = [
            Arrival(moment.seconds, client, began, moment.version - began)
            for moment in moments
            for client, began in zip(moment.clients, moment.began)
            if not moment.is_midway
        ]
        numbers = {
            "server_steps": sum(moment.is_step for moment in moments),
            "mean_staleness": sum(arrival.staleness for arrival in arrivals) / max(1, len(arrivals)),
        }
        return RoundFacts(numbers, arrivals=arrivals)


class HasTimeline(Protocol):
    """A strategy whose events determine who trains."""

    federation: Federation
    timeline: Timeline

    def new_timeline(self) -> Timeline: ...


class ByArrival(Participation):
    """The cohort of a round are the clients that arrive in it."""

    plans_local_work = True

    def __init__(self, strategy: HasTimeline) -> None:
        self._strategy = strategy

    def cohort(self, round: int, num_clients: int, seed: int) -> np.ndarray:
        moments = self._strategy.timeline.moments(round)
        return np.array(sorted(client for moment in moments for client in moment.clients), dtype=np.int64)

    def turns(self, round: int, cohort: np.ndarray) -> Sequence[int]:
        moments = self._strategy.timeline.moments(round)
        turns = {client: count for moment in moments for client, count in zip(moment.clients, moment.turns)}
        return [turns[client] for client in cohort.tolist()]

    def forecast(self, rounds: int, num_clients: int, seed: int) -> list[dict[int, int]] | None:
        if not self._strategy.federation.has_bank:
            raise ValueError(
                "trainer.estimated_stepping_batches depends on the model's transfer time under an asynchronous "
                "strategy. Read it in configure_optimizers instead of setup."
            )
        timeline = self._strategy.new_timeline()
        return [
            {client: turns for moment in timeline.moments(round) for client, turns in zip(moment.clients, moment.turns)}
            for round in range(rounds)
        ]

    def validate(self, num_clients: int) -> None:
        pass
