"""Random topologies that are drawn once for the N clients."""

from __future__ import annotations

import math
import random

import networkx as nx

from lightning_fed.checks import check_counts, check_numbers
from lightning_fed.topology.base import DRAWS_PAIRWISE, Mixing, Topology

CONNECTED_DRAWS = 100
PAIRWISE_CLIENTS = 30_000  # up to this size, an Erdos-Renyi graph draws a number for every pair


class RandomRegular(Topology):
    """A random graph in which every client has the same number of neighbours, drawn once.

    A draw that is not connected is repeated. One client alone needs no neighbours.

    Args:
        degree: neighbours of each client; smaller than N, and ``degree * N`` must be even.
        seed: seed of the random graph.
        mixing: see :class:`Topology`; both give the same weights here.
    """

    def __init__(self, degree: int, seed: int = 0, mixing: Mixing = "metropolis") -> None:
        super().__init__(mixing)
        check_counts(degree=degree)
        check_counts(0, seed=seed)
        self.degree = degree
        self.seed = seed

    def graph(self, num_clients: int, round: int = 0) -> nx.Graph:
        if num_clients == 1:
            return nx.empty_graph(1)
        if self.degree >= num_clients:
            raise ValueError(
                f"degree={self.degree} needs more than {self.degree} clients, but num_clients={num_clients}: lower the "
                "degree, or use the complete topology."
            )
        if self.degree * num_clients % 2:
            raise ValueError(
                f"no graph has num_clients={num_clients} nodes of degree={self.degree}, because their product is odd: "
                "change one of them by 1."
            )
        draw = random.Random(self.seed)
        for _ in range(CONNECTED_DRAWS):
            graph = nx.random_regular_graph(self.degree, num_clients, seed=draw)
            if nx.is_connected(graph):
                return graph
        raise ValueError(
            f"none of {CONNECTED_DRAWS} random graphs of degree={self.degree} on num_clients={num_clients} nodes "
            f"(seed={self.seed}) was connected: raise the degree."
        )


class ErdosRenyi(Topology):
    """A random graph in which each pair of clients is joined independently (Gilbert 1959), drawn once.

    It is connected with high probability if ``probability`` is well above ``ln(N) / N``; a disconnected graph raises
    ``ValueError``. Above 30,000 clients it is drawn in time proportional to its edges instead of its pairs.

    Args:
        probability: probability of each edge, in (0, 1].
        seed: seed of the random graph.
        mixing: see :class:`Topology`.
    """

    def __init__(self, probability: float, seed: int = 0, mixing: Mixing = "metropolis") -> None:
        super().__init__(mixing)
        check_numbers("(0, 1]", probability=probability)
        check_counts(0, seed=seed)
        self.probability = probability
        self.seed = seed

    def graph(self, num_clients: int, round: int = 0) -> nx.Graph:
        is_fast = num_clients > PAIRWISE_CLIENTS and not (self._is_always_pairwise or DRAWS_PAIRWISE.get())
        draw = nx.fast_gnp_random_graph if is_fast else nx.gnp_random_graph
        graph = draw(num_clients, self.probability, seed=self.seed)
        if not nx.is_connected(graph):
            raise ValueError(
                f"the Erdos-Renyi graph of num_clients={num_clients}, probability={self.probability}, seed={self.seed} "
                f"is not connected: take another seed, or a probability well above ln(N)/N = "
                f"{math.log(num_clients) / num_clients:.3g}."
            )
        return graph
