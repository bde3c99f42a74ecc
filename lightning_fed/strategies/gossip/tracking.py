"""The base of gradient tracking: clients that step along what they know of the mean gradient.

Shapes: C = clients on this rank, P = numbers in a row.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Sequence
from typing import Any, ClassVar, Literal

import numpy as np
import torch
from torch import Tensor

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.checks import check_kinds, given
from lightning_fed.constraints import OptionConstraints, members_of
from lightning_fed.federation.algorithm import RoundFacts
from lightning_fed.federation.exchange.error_feedback import all_finite
from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.federation.rounds.learning_rates import mean_rates
from lightning_fed.module_state.precision import state_dtype
from lightning_fed.proximal import ProximalOperator
from lightning_fed.strategies.gossip.gossip import GossipStrategy
from lightning_fed.topology import Topology, TopologyName

PROXIMAL = (OptionConstraints("proximal", needs={"proximal_step": "it is one"}),)


def tracks(algorithm: str) -> OptionConstraints:
    """The member of an algorithm whose clients have gradient trackers."""
    return OptionConstraints(
        algorithm,
        needs={
            "full_participation": "the trackers must sum to the gradients of all clients",
            "all_ranks_live": "the trackers must sum to the gradients of all clients, including those of a failed rank",
            "one_step": "gradients are exchanged at every step",
        },
        breaks={
            "whole_rows": "use GossipStrategy",
            "own_steps": "leave out {it}, or use GossipStrategy or ChocoStrategy",
        },
    )


class Trackers:
    """What clients keep of gradients, from 0 on.

    Args:
        rows: tells C, P, dtype and device.

    Attributes:
        y: the trackers ``[C, P]``, whose mean over clients is that of the last gradients.
        g: the last gradients ``[C, P]``.
    """

    def __init__(self, rows: Tensor) -> None:
        self.y = torch.zeros_like(rows, dtype=state_dtype(rows))
        self.g = torch.zeros_like(self.y)

    def follow(self, gradients: Tensor) -> None:
        """``y <- y + g^t - g^{t-1}``."""
        self.y -= self.g.sub_(gradients)  # to the bit y + (g^t - g^{t-1}), with no new matrix
        self.g.copy_(gradients)

    def state(self) -> dict[str, Any]:
        """What is equal on all ranks: nothing."""
        return {}

    def load_state(self, state: dict[str, Any]) -> None:
        """Inverse of :meth:`state`."""

    def client_matrices(self) -> dict[str, Tensor]:
        """State of each client, which a checkpoint restores in place."""
        return {"tracker": self.y, "last gradient": self.g}


class TrackingStrategy(GossipStrategy):
    """The module's optimizer steps along a tracker, and then models are mixed: an algorithm writes :meth:`track`.

    Trackers meet at every step, so a round is one step.

    Args:
        topology: who talks to whom, or the short name of a topology that needs no arguments.
        proximal: the proximal operator of a regularizer, which follows the optimizer's step.
        local_steps: 1.
        rounds_per_epoch: steps in one Lightning epoch; by default the largest shard is seen once.
        **gossip: see :class:`~lightning_fed.strategies.gossip.gossip.GossipStrategy`.

    Attributes:
        trackers: see there.
        skipped: steps that all clients have left out, because a gradient was not finite.

    Raises:
        ValueError: if a setting is out of range.
    """

    shared: ClassVar[Sequence[str]] = ("trackers", "skipped")
    gathers_gradients = True

    def __init__(
        self,
        topology: Topology | TopologyName = "ring",
        proximal: ProximalOperator | None = None,
        local_steps: int | None = 1,
        rounds_per_epoch: int | Literal["pass"] = "pass",
        **gossip: Any,
    ) -> None:
        check_kinds(ProximalOperator, **given(proximal=proximal))
        self.proximal = proximal
        super().__init__(topology=topology, local_steps=local_steps, rounds_per_epoch=rounds_per_epoch, **gossip)

    def option_constraints(self) -> list[OptionConstraints]:
        """What the settings need of each other, and what they break."""
        return [
            tracks(type(self).__name__),
            *super().option_constraints(),
            *members_of(PROXIMAL, proximal=self.proximal),
        ]

    @abstractmethod
    def track(self, gradients: Tensor, exchange: Exchange, step: int) -> None:
        """Let ``self.trackers`` follow the clients' gradients ``[C, P]``, before optimizers step along them.

        Steps count from 0, without those that were left out.
        """

    def setup_algorithm(self, rows: Tensor, exchange: Exchange) -> None:
        super().setup_algorithm(rows, exchange)
        self.trackers = Trackers(rows)
        self.skipped, self._left_out = 0, False

    def directions(self, gradients: Tensor, exchange: Exchange) -> Tensor | None:
        self._left_out = not all_finite(gradients, exchange)()
        if self._left_out:
            self.skipped += 1
            rank_zero_warn(f"round {self.round}: a gradient is not finite, so all clients skip this step.")
            return None
        self.track(gradients, exchange, self.round - self.skipped)
        return self.trackers.y

    def mix(self, rows: Tensor, exchange: Exchange) -> None:
        if not self._left_out:
            self._apply_proximal(rows)
            self.gossip(rows, exchange, self.round - self.skipped)

    def _apply_proximal(self, rows: Tensor) -> None:
        """prox with the rate of each parameter's step, on the rows after that step."""
        if self.proximal is None:
            return
        common, noted = mean_rates(self.federation, self.cohort), self.federation.position.applied_rates.of_clients
        own = {client: np.array([float(lr or 0) for each in rates for lr in each]) for client, rates in noted.items()}
        if all((rates == common).all() for rates in own.values()):
            return self._apply_with_rates(self.proximal, rows, common)
        for client, rates in own.items():
            self._apply_with_rates(self.proximal, rows.narrow(0, self.bank.slot(client), 1), rates)

    def _apply_with_rates(self, proximal: ProximalOperator, rows: Tensor, of_groups: np.ndarray) -> None:
        groups = (group for optimizer in self.bank.training.optimizers for group in optimizer.param_groups)
        rates = {id(each): x for group, x in zip(groups, of_groups) for each in group["params"] if each.requires_grad}
        start = 0
        for parameter in self.bank.parameters:
            stop = start + parameter.numel()
            if id(parameter) in rates:
                proximal.apply_(rows[:, start:stop], float(rates[id(parameter)]))
            start = stop

    def round_facts(self, round: int) -> RoundFacts:
        return RoundFacts(numbers={"skipped_steps": float(self.skipped)})
