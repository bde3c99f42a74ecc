"""Gossip in random pairs, and a single global merge at the end (Zhu et al., ICLR 2026)."""

from typing import Any

import numpy as np
import torch
from torch import Tensor

from lightning_fed.checks import check_flags
from lightning_fed.federation.checks.settings import check_undecided
from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.federation.plan.randomness import Stream, derive_seed
from lightning_fed.strategies.gossip.independent import IndependentGossipStrategy
from lightning_fed.topology import RandomMatching, Topology, TopologyName, as_topology
from lightning_fed.topology.mixing_matrix import Entries, with_remainder


class PairwiseGossipStrategy(IndependentGossipStrategy):
    """Local steps, then ``x_i, x_j <- (x_i + x_j) / 2`` in random pairs, which depend on the federation's seed.

    Args:
        topology: the undirected graph from whose edges pairs are drawn.
        rate: probability that a drawn pair communicates, in [0, 1].
        final_merge: whether all clients take the mean of their models when training ends, which counts as one upload
            and one download per client.
        one_sided: whether each client instead pulls a random neighbor's model with probability ``rate``, as in the code
            of Zhu et al. This does not preserve the mean over clients.
        independent_init: whether each client starts from its own random model.
        **gossip: see :class:`~lightning_fed.strategies.gossip.gossip.GossipStrategy`.
    """

    shared = ("merged_after",)  # rounds
    topology: RandomMatching

    def __init__(
        self, topology: Topology | TopologyName = "complete", *, rate: float = 1.0, final_merge: bool = False,
        one_sided: bool = False, independent_init: bool = False, **gossip: Any,
    ) -> None:  # fmt: skip
        check_flags(final_merge=final_merge, one_sided=one_sided)
        check_undecided(gossip, **dict.fromkeys(("robust", "message_dtype"), "use GossipStrategy(RandomMatching())"))
        drawn = RandomMatching(rate, base=as_topology(topology))
        super().__init__(topology=drawn, independent_init=independent_init, robust=None, message_dtype="row", **gossip)
        self.final_merge, self.one_sided = final_merge, one_sided

    def setup_algorithm(self, rows: Tensor, exchange: Exchange) -> None:
        super().setup_algorithm(rows, exchange)
        seed, self.merged_after = derive_seed(Stream.PAIRS, self.seed), 0
        self.topology = RandomMatching(self.topology.rate, base=self.topology.base, seed=seed)

    def pairs(self, step: int) -> list[tuple[int, int]]:
        """The pairs of one gossip step, without those in which a client is absent."""
        drawn, cohort = self.topology.pairs(self.num_clients, step, one_sided=self.one_sided), {*self.cohort.tolist()}
        return [pair for pair in drawn if cohort.issuperset(pair)]

    def average(self, rows: Tensor, exchange: Exchange, step: int) -> None:
        if self.one_sided:
            i, j = np.array(self.pairs(step), dtype=np.int64).reshape(-1, 2).T
            exchange.mix_(rows, with_remainder(Entries(i, j, np.full(len(i), 0.5)), self.num_clients))
        else:
            exchange.pair_(rows, self.pairs(step))

    @torch.no_grad()
    def finish(self, rows: Tensor, exchange: Exchange) -> None:
        if self.final_merge and self.merged_after < self.round:
            self.merged_after, n = self.round, self.num_clients
            has_buffers = self.float_buffers == "mix" and self.bank.buffers.width
            for matrix in (rows, self.bank.buffers.matrix) if has_buffers else (rows,):
                exchange.download(exchange.upload_mean(matrix, np.full(n, 1 / n)), matrix, np.arange(n))

    def on_train_end(self) -> None:
        super().on_train_end()
        self.finish(self.federation.rows, self.exchange)  # if max_steps or a callback has ended the fit
