"""Gossip: clients average with their neighbours of a topology.

Shapes: N = clients, C = clients on this rank, P = numbers in a row.
"""

from __future__ import annotations

from typing import Any, Literal

import numpy as np
import torch
from torch import Tensor

from lightning_fed._lightning import Trainer, rank_zero_info
from lightning_fed.aggregation.robust import RobustMix
from lightning_fed.attacks import Attack
from lightning_fed.checks import check_choice, check_counts, check_kinds, check_numbers, given
from lightning_fed.compat.storage.random_graphs import PAIRWISE, depends_on_release, redrawn, was_pairwise
from lightning_fed.constraints import OptionConstraints, members_of
from lightning_fed.federation.clients.state import declared
from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.federation.exchange.robust_mixing import fewest_combined, robust_mix_
from lightning_fed.federation.exchange.update_clipping import UpdateClipping
from lightning_fed.federation.plan.participation import FullParticipation
from lightning_fed.federation.strategy import FederatedStrategy
from lightning_fed.module_state.precision import state_dtype
from lightning_fed.topology import Topology, TopologyName, by_name
from lightning_fed.topology.mixing_matrix import Matrix, is_symmetric, restrict

ONE_STEP = {"one_step": "set local_steps=1 (and rounds_per_epoch='pass')"}
SETTINGS = (
    OptionConstraints("local_steps=None", breaks=ONE_STEP),
    OptionConstraints("local_steps=1"),
    OptionConstraints("local_steps", breaks=ONE_STEP),
    OptionConstraints("gossip_steps=1"),
    OptionConstraints("gossip_steps", breaks={"one_step": "set gossip_steps=1"}),
    OptionConstraints(
        "message_dtype='bf16'",
        needs={"whole_rows": "it rounds them"},
        breaks={"rows_as_they_are": "use message_dtype='row'"},
    ),
)


class GossipStrategy(FederatedStrategy):
    """Local steps, then communication with the neighbours of a topology: ``X <- W X``.

    With one local SGD step it is D-PSGD in its adapt-then-combine form, ``x_i <- sum_j w_ij (x_j - eta g_j)`` (Lian et
    al. 2017; the paper's own form takes the gradient before mixing, ``sum_j w_ij x_j - eta g_i``); with more steps
    DFedAvg, and with ``torch.optim.SGD(momentum=theta)`` DFedAvgM, whose heavy ball restarts every round (Sun, Li, Wang
    2022, Algorithm 1). Algorithms that send other messages override :meth:`gossip`.

    Args:
        topology: the communication topology, or the short name of a topology that needs no arguments.
        gossip_steps: Q, the number of gossip steps per round.
        message_dtype: ``"row"`` sends models in their own dtype; ``"bf16"`` rounds them, which halves float32 traffic.
            A client's own model enters its average exactly, and neighbors on all ranks receive the same rounded copy.
            The mean over clients is then preserved only up to rounding (2^-9 of each element sent).
        max_update_norm: clip each client's update per round to this 2-norm before mixing. This keeps a second copy of
            the client models.
        robust: a robust aggregator of a client's model and its neighbours' (docs/guides/byzantine-robustness.md). The
            topology's weights then only define the neighbors. With ``NearestNeighborAverage``, one local step and SGD
            with momentum it is MoNNA (Farhadkhani et al., ICML 2023).
        attack: a simulated attack by Byzantine clients.
        **federation: see :class:`~lightning_fed.federation.strategy.FederatedStrategy`.

    Raises:
        ValueError: if a setting is out of range, or the topology is not connected or not doubly stochastic.
    """

    start_of_round: Tensor  # if somebody wants to look back
    supports_fault_tolerance = supports_sharding = supports_sample_privacy = True
    _has_stateful_clients = True

    def __init__(
        self,
        topology: Topology | TopologyName = "ring",
        gossip_steps: int = 1,
        message_dtype: Literal["row", "bf16"] = "row",
        max_update_norm: float | None = None,
        robust: RobustMix | None = None,
        attack: Attack | None = None,
        **federation: Any,
    ) -> None:
        super().__init__(**federation)
        check_counts(gossip_steps=gossip_steps)
        check_choice("message_dtype", message_dtype, "row", "bf16")
        check_kinds((Topology, str), topology=topology)
        check_kinds(RobustMix, **given(robust=robust))
        check_kinds(Attack, **given(attack=attack))
        check_numbers("(0, inf)", **given(max_update_norm=max_update_norm))
        self.topology = by_name(topology) if isinstance(topology, str) else topology
        self.gossip_steps = gossip_steps
        self.message_dtype = message_dtype
        self.max_update_norm = max_update_norm
        self.robust = robust
        self.attack = attack
        if self._looks_back:
            self.own = ("start_of_round",)
        self._check_constraints()

    def option_constraints(self) -> list[OptionConstraints]:
        """The constraints that the compatibility check applies to the options."""
        steps = {"local_steps": self.local_steps, "gossip_steps": self.gossip_steps}
        return [
            *super().option_constraints(),
            *members_of(max_update_norm=self.max_update_norm, robust=self.robust, attack=self.attack),
            *members_of(SETTINGS, message_dtype=self.message_dtype, **steps),
        ]

    # ------------------------------------------------------------------------------------------------- the algorithm

    def gossip(self, rows: Tensor, exchange: Exchange, step: int) -> None:
        """One gossip step, in place on the rows ``[C, P]``; steps are counted from the first round on."""
        self.average(rows, exchange, step)

    def average(self, rows: Tensor, exchange: Exchange, step: int) -> None:
        """``X <- W X``, or ``x_i <- robust({x_j : w_ij != 0 or j = i})``; of rows, or of float buffers."""
        if self.robust is None:
            exchange.mix_(rows, self.sparse_weights(step))
        else:
            self._mix_robustly(self.robust, rows, exchange, step)

    def _mix_robustly(self, rule: RobustMix, rows: Tensor, exchange: Exchange, step: int) -> None:
        is_sampled = len(self.cohort) < self.num_clients
        robust_mix_(rule, rows, self.sparse_weights(step), exchange, (self.seed, step), is_sampled=is_sampled)

    def weights(self, gossip_step: int) -> np.ndarray:
        """W ``[N, N]`` of one gossip step: the topology's, restricted to the cohort."""
        return self._of_cohort(self.topology.weights(self.num_clients, gossip_step))

    def sparse_weights(self, gossip_step: int) -> Matrix:
        """The same as a sparse array, which scales to many clients; ``weights`` itself if that is overridden."""
        if getattr(self.weights, "__func__", None) is not GossipStrategy.weights:
            return self.weights(gossip_step)
        return self._of_cohort(self.topology.sparse_weights(self.num_clients, gossip_step))

    def _of_cohort(self, weights: Matrix) -> Matrix:
        if len(self.cohort) == self.num_clients:
            return weights
        present = np.zeros(self.num_clients, dtype=bool)
        present[self.cohort] = True
        return restrict(weights, present)

    # -------------------------------------------------------------------------------------------------------- rounds

    @property
    def _looks_back(self) -> bool:
        """Whether somebody wants to know the rows with which a round began."""
        return self.max_update_norm is not None or self.attack is not None

    @property
    def _steps_of_round(self) -> range:
        return range(self.round * self.gossip_steps, (self.round + 1) * self.gossip_steps)

    def start_round(self, rows: Tensor, buffers: Tensor, exchange: Exchange) -> None:
        if self._looks_back:
            self.start_of_round.copy_(rows)

    def starts(self, rows: Tensor) -> Tensor | None:
        return self.start_of_round if self._looks_back else None

    def corrupt_rows(self, rows: Tensor, exchange: Exchange) -> None:
        if self.attack is not None:
            self.attack.corrupt(rows, self.start_of_round, exchange, self.cohort, (self.seed, self.round))

    def mix(self, rows: Tensor, exchange: Exchange) -> None:
        if self._clipping is not None:
            for slot in self.federation.contributing_slots:
                self._clipping.clip_(rows[slot], self.start_of_round[slot])
        for step in self._steps_of_round:
            self.gossip(rows, exchange, step)
        if self.attack is not None:
            self.attack.regroup(rows, exchange, self.cohort)

    def mix_buffers(self, buffers: Tensor, exchange: Exchange) -> None:
        for step in self._steps_of_round:
            if self.robust is None:
                self.average(buffers, exchange, step)
            else:
                self._mix_robustly(self.robust.for_buffers(), buffers, exchange, step)

    def overwrite(self, changed: Tensor, model: Tensor) -> None:
        """Do nothing: public copies and trackers follow a write as they follow a local step."""

    # -------------------------------------------------------------------------------------------------------- set-up

    def setup_distributed(self) -> None:
        super().setup_distributed()
        self.exchange.message_dtype = torch.bfloat16 if self.message_dtype == "bf16" else None
        if self.attack is not None:
            self.attack.validate(self.num_clients)
        if not depends_on_release(self.topology, self.num_clients):
            self._check_topology()  # before anything is loaded

    def setup(self, trainer: Trainer) -> None:
        if depends_on_release(self.topology, self.num_clients):
            if self._resume is not None:
                self._keep_graph(was_pairwise(self._resume.header))
            self._check_topology()
        super().setup(trainer)

    def _keep_graph(self, pairwise: bool) -> None:
        """Use the random graph that a checkpoint was trained on, and record it in later checkpoints."""
        if pairwise != self._settings.get(PAIRWISE, False):
            self._settings[PAIRWISE] = pairwise
            self.topology = redrawn(self.topology, self.num_clients, pairwise=pairwise)

    def _check_topology(self) -> None:
        weights = self.topology.sparse_weights(self.num_clients)
        if self.is_elastic and not is_symmetric(weights):
            raise ValueError(
                "The weights of a directed topology are not doubly stochastic after a rank fails. With "
                "on_peer_loss='drop' use an undirected topology (ring, torus, star, complete, ...)."
            )
        if not isinstance(self.participation, FullParticipation):
            restrict(weights, np.arange(self.num_clients) > 0)  # likewise a directed graph under partial participation
        if self.robust is not None and isinstance(self.participation, FullParticipation):
            self._check_neighbours(self.robust)  # else who is there is known round by round

    def _check_neighbours(self, rule: RobustMix) -> None:
        """Refuse a topology in which a client has too few neighbours for the rule."""
        for step in range(self.topology.period(self.num_clients) or 1):
            fewest = fewest_combined(self.topology.sparse_weights(self.num_clients, step))
            name = type(self.topology).__name__
            rule.check(
                fewest, f"with topology={name} a client has {fewest - 1} neighbours, so use a topology of larger degree"
            )

    def setup_algorithm(self, rows: Tensor, exchange: Exchange) -> None:
        if declared(self, "shared") and state_dtype(rows) != rows.dtype:
            name = type(self).__name__
            rank_zero_info(f"{name} keeps copies and trackers in float32: {rows.dtype} would lose differences.")
        self._clipping = None
        if self.max_update_norm is not None:
            self._clipping = UpdateClipping(self.max_update_norm, "whole", self.federation.layers)
