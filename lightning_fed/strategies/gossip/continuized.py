"""DADAO between its events: each client's variables follow a linear differential equation, which is solved lazily.

Shapes: C = clients on this rank, P = numbers in a row.
"""

from __future__ import annotations

from typing import Any, override

import torch
from torch import Tensor

from lightning_fed._lightning import Trainer, TrainerFn, rank_zero_warn
from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.federation.exchange.mixing import full_precision_matmul
from lightning_fed.federation.rounds.learning_rates import mean_rates, per_element
from lightning_fed.federation.rounds.momentum import check_sgd
from lightning_fed.strategies.asynchronous.timeline import Moment, Timeline
from lightning_fed.strategies.gossip.dadao_constants import Constants
from lightning_fed.strategies.gossip.events import EventGossipStrategy
from lightning_fed.strategies.gossip.timelines import PoissonEvents
from lightning_fed.strategies.untrained import warn_of_untrained


class ContinuizedStrategy(EventGossipStrategy):
    """Keeps DADAO's variables, and provides the gradients of a round's events.

    Exchanges do not affect ``x`` and ``x~`` before a client's next gradient. So the points at which a round's gradients
    are taken are known when it begins, and its clients can train together.

    Attributes:
        v: ``(x, x~, y, y~, z, z~)`` of each client, ``[C, 6, P]``.
        times: of each client's last event, at which its ``v`` holds.
    """

    shared, own = ("times",), ("v",)
    needs_plain_steps = True
    mu: float
    smoothness: float
    v: Tensor
    times: list[float]

    def initial_state(self, name: str, zeros: Tensor) -> Any:
        return zeros.expand(6, -1) if name == "v" else [0.0] * self.num_clients

    @override
    def setup_distributed(self) -> None:
        super().setup_distributed()
        self.constants = Constants(self.neighbors, self.mu, self.smoothness)

    @override
    def setup(self, trainer: Trainer) -> None:
        super().setup(trainer)
        if trainer.state.fn == TrainerFn.FITTING:
            self.federation.single_step_required_by = type(self).__name__
            check_sgd(self.optimizers, type(self).__name__, allows_momentum=False)

    def setup_algorithm(self, rows: Tensor, exchange: Exchange) -> None:
        super().setup_algorithm(rows, exchange)
        self.v[:, :2] = rows.unsqueeze(1)

    def overwrite(self, changed: Tensor, model: Tensor) -> None:
        self.v[:, :2, changed] = model[changed].to(self.v)

    def new_timeline(self) -> Timeline:
        return PoissonEvents(self.num_clients, self.constants.edges, self.constants.rate, self.seed)

    @property
    def time_unit(self) -> float:
        """All clients take gradients at the same rate, which is that of the slowest."""
        return max(map(self.compute_seconds, range(self.num_clients)))

    def start_round(self, rows: Tensor, buffers: Tensor, exchange: Exchange) -> None:
        super().start_round(rows, buffers, exchange)
        warn_of_untrained(self, type(self).__name__)
        if rows.element_size() < 4:
            rank_zero_warn(
                f"{type(self).__name__} recovers gradients from SGD steps, which half precision rounds. Use mixed "
                "precision."
            )
        for slot, x in self._points().items():
            rows[slot] = x

    def gradients(self, rows: Tensor) -> dict[int, Tensor]:
        """The gradients of the round's SGD steps, by row number; dropped clients have none."""
        points, rates = self._points(), per_element(self.federation, mean_rates(self.federation, self.cohort))
        slots = self.federation.contributing_slots
        return {slot: (points[slot].to(rows) - rows[slot]).to(self.v) / rates for slot in slots}

    def advance(self, event: Moment) -> None:
        """Bring the variables of an event's clients to its time."""
        for client in (*event.clients, *event.pair):
            for slot in self.slots_of([client]):
                self.v[slot] = self._at(client, event.seconds)
            self.times[client] = event.seconds

    def _points(self) -> dict[int, Tensor]:
        """x at the time of each gradient of the round, by row number."""
        mine = [(client, e.seconds) for e in self.events for client in e.clients if client in self.bank.clients]
        return {self.bank.slot(client): self._at(client, time, 1)[0] for client, time in mine}

    def _at(self, client: int, time: float, variables: int = 6) -> Tensor:
        flow = torch.from_numpy(self.constants.flow(time - self.times[client])[:variables]).to(self.v)
        with full_precision_matmul(self.v.device):
            return flow @ self.v[self.bank.slot(client)]
