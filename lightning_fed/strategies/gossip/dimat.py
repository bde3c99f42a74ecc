"""DIMAT: decentralized iterative merging and training (Saadati et al., CVPR 2024)."""

from typing import Any

import numpy as np
from torch import Tensor

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.checks import check_counts, check_flags
from lightning_fed.federation.checks.settings import check_undecided
from lightning_fed.federation.clients.models import Model
from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.strategies.gossip.aligned_average import aligned_average, is_one_average, through_first
from lightning_fed.strategies.gossip.independent import IndependentGossipStrategy
from lightning_fed.strategies.gossip.local_view import LocalView, check_viewable
from lightning_fed.strategies.gossip.received import models_of_neighbors
from lightning_fed.topology import Topology, TopologyName


class DIMATStrategy(IndependentGossipStrategy):
    """Gossip in which each client first permutes its neighbors' hidden units to match its own activations.

    Clients keep their own orders of units, so the consensus model is that of client 0 and not the mean. On a
    complete graph, client 0 merges once and all clients take its result, as in the authors' code.

    Args:
        topology: the communication topology, or the short name of a topology that needs no arguments.
        samples: about how many of a client's samples it compares activations on.
        reset_statistics: whether a client estimates BatchNorm's statistics anew on them, instead of averaging them.
        independent_init: whether each client starts from its own random model.
        **gossip: see :class:`~lightning_fed.strategies.gossip.gossip.GossipStrategy`.
    """

    def __init__(
        self, topology: Topology | TopologyName = "ring", *, samples: int = 256, reset_statistics: bool = True,
        independent_init: bool = False, **gossip: Any,
    ) -> None:  # fmt: skip
        check_counts(2, samples=samples)
        check_flags(reset_statistics=reset_statistics)
        fixed = "robust", "message_dtype", "own_parameters", "float_buffers"
        check_undecided(gossip, **dict.fromkeys(fixed, "it matches whole, exact models, so use GossipStrategy"))
        super().__init__(
            topology=topology, independent_init=independent_init, robust=None, message_dtype="row",
            own_parameters=None, float_buffers="mix", **gossip,
        )  # fmt: skip
        self.samples, self.reset_statistics = samples, reset_statistics

    def start_round(self, rows: Tensor, buffers: Tensor, exchange: Exchange) -> None:
        super().start_round(rows, buffers, exchange)
        if self.round == 0:
            check_viewable(self, Model(rows[0], buffers[0]))

    def gossip(self, rows: Tensor, exchange: Exchange, step: int) -> None:
        models, weights = Model(rows, self.bank.buffers.matrix), self.sparse_weights(step)
        # Pairwise matchings contradict each other, so separate merges of the same models would never agree.
        for stage, matrix in enumerate(through_first(self.num_clients) if is_one_average(weights) else [weights]):
            for i, own, others in models_of_neighbors(models, matrix, exchange):
                view = LocalView(self, i, self.samples, measures=self.reset_statistics)
                x, b = (each[self.bank.slot(i)] for each in models)
                merged = others[0][1] if stage else aligned_average(view, own, others)
                if stage and self.independent_init and self.optimizer_state_policy == "keep":
                    rank_zero_warn("DIMAT reorders units but not optimizer state. Pass optimizer_state='reset'.")
                x.copy_(merged.parameters)
                b.copy_(view.statistics(merged) if self.reset_statistics else merged.buffers)

    def mix_buffers(self, buffers: Tensor, exchange: Exchange) -> None:
        """Do nothing: they were merged with the parameters."""

    def consensus(self, rows: Tensor, exchange: Exchange) -> Tensor:
        return exchange.mean(rows, np.eye(1, self.num_clients)[0])

    def consensus_buffers(self, buffers: Tensor, exchange: Exchange) -> Tensor:
        return self.consensus(buffers, exchange)
