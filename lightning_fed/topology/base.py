"""The base class of topologies: from a graph to a checked mixing matrix.

Shapes: N = clients.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Literal, get_args

import networkx as nx
import numpy as np
from scipy.sparse import csr_array
from scipy.sparse.csgraph import connected_components

from lightning_fed.checks import check_choice
from lightning_fed.topology.mixing_matrix import (
    Matrix,
    checked_doubly_stochastic,
    frozen,
    metropolis_weights,
    uniform_weights,
)
from lightning_fed.topology.neighbors import Neighbors
from lightning_fed.topology.spectrum import distance_from_averaging

if TYPE_CHECKING:
    from matplotlib.axes import Axes

Mixing = Literal["metropolis", "uniform"]
# While a topology with ``_is_always_pairwise`` builds its matrix, also for the random graphs that it creates meanwhile.
DRAWS_PAIRWISE = ContextVar("draws_pairwise", default=False)


class Topology(ABC):
    """A graph over any number of clients, perhaps another one each round, and its mixing matrix.

    Args:
        mixing: how edges become weights. ``"metropolis"`` (Metropolis-Hastings; Xiao, Boyd, Lall 2006):
            ``w_ij = 1 / (1 + max(deg_i, deg_j))`` and the remainder on the diagonal, doubly stochastic on every
            undirected graph. ``"uniform"``: ``1 / (1 + deg_i)`` for each neighbour and oneself, doubly stochastic only
            if all degrees are equal, also on directed graphs.

    Raises:
        ValueError: if ``mixing`` is unknown.
    """

    mixings: tuple[str, ...] = get_args(Mixing)
    _is_always_pairwise = False  # to resume a run that began before large random graphs had their own method

    def __init__(self, mixing: Mixing = "metropolis") -> None:
        check_choice("mixing", mixing, *self.mixings)
        self.mixing: str = mixing
        self._matrices: dict[tuple[int, int], csr_array] = {}
        self._dense: dict[tuple[int, int], np.ndarray] = {}

    @abstractmethod
    def graph(self, num_clients: int, round: int = 0) -> nx.Graph:
        """The edges of one round.

        Args:
            num_clients: N.
            round: the number of the gossip step, from 0.

        Returns:
            A graph on the nodes ``0 .. N-1`` without self loops: ``nx.Graph``, or ``nx.DiGraph`` whose edge ``(u, v)``
            means that u sends to v.
        """

    def period(self, num_clients: int) -> int | None:
        """Rounds after which the graphs repeat: 1 for a static topology, None if they never do."""
        return 1

    def weights(self, num_clients: int, round: int = 0) -> np.ndarray:
        """The mixing matrix of one round, as a dense array; see :meth:`sparse_weights` for large graphs.

        Args:
            num_clients: N.
            round: the number of the gossip step, from 0.

        Returns:
            Read-only float64 ``[N, N]``, doubly stochastic; the non-zeros of row i are i's in-neighbours and i itself.
            Rounds that share a matrix get the same array object, so a caller may cache by identity.

        Raises:
            ValueError: if the graph does not suit this number of clients, if the union of the graphs of a period is not
                connected (not checked if there is no period), or if the weights are not doubly stochastic.
        """
        key = self._key(num_clients, round, self._dense)
        if key not in self._dense:
            self._dense[key] = frozen(self._of_graph(num_clients, round).toarray())
        return self._dense[key]

    def sparse_weights(self, num_clients: int, round: int = 0) -> Matrix:
        """The same as a SciPy CSR array, which gossip uses; ``weights`` itself if a subclass overrides that."""
        if getattr(self.weights, "__func__", None) is not Topology.weights:
            return self.weights(num_clients, round)
        return self._of_graph(num_clients, round)

    def neighbors(self, num_clients: int, round: int = 0) -> Neighbors:
        """The adjacency lists of one round.

        Raises:
            ValueError: as :meth:`weights`; or if the graph is directed.
        """
        return Neighbors(num_clients, self.sparse_weights(num_clients, round))

    def _key(self, num_clients: int, round: int, cache: dict[tuple[int, int], Any]) -> tuple[int, int]:
        """Where a cache has the matrix of a round. Without a period it keeps only the latest one."""
        if num_clients < 1:
            raise ValueError(f"num_clients={num_clients} must be at least 1.")
        period = self.period(num_clients)
        if period is None and (num_clients, round) not in cache:
            cache.clear()
        return num_clients, round if period is None else round % period

    def _of_graph(self, num_clients: int, round: int) -> csr_array:
        key = self._key(num_clients, round, self._matrices)
        if key not in self._matrices:
            period = self.period(num_clients)
            rounds = [round] if period is None else range(period)
            matrices = {(num_clients, number): self._matrix(num_clients, number) for number in rounds}
            if period is not None:
                self._check_connected(sum(matrices.values()))
            self._matrices |= matrices
        return self._matrices[key]

    def spectral_gap(self, num_clients: int, round: int | None = None) -> float:
        """How much disagreement a gossip step removes: ``1 - ||W - 11^T/N||_2``, in ``[0, 1]``.

        Args:
            num_clients: N.
            round: look at this round's matrix alone. None: at a whole period of T rounds, as the gap per round
                ``1 - ||W_{T-1} ... W_0 - 11^T/N||_2 ** (1/T)``; the same for a static topology.

        Raises:
            ValueError: as :meth:`weights`; or if ``round`` is None and the topology never repeats.
        """
        period = self.period(num_clients)
        if round is not None:
            rounds = [round]
        elif period is not None:
            rounds = list(range(period))
        else:
            raise ValueError(f"{type(self).__name__} never repeats and has no gap per period: name a round.")
        distance = distance_from_averaging([csr_array(self.sparse_weights(num_clients, number)) for number in rounds])
        return float(1 - distance ** (1 / len(rounds)))

    def plot(self, num_clients: int, axes: Axes | None = None) -> Axes:
        """Draw the graph (of a time-varying topology: all edges of a period), titled with its spectral gap.

        Args:
            num_clients: N.
            axes: where to draw; None makes a new figure, ``axes.figure``, that no pyplot state knows of.

        Returns:
            The axes. Needs matplotlib.
        """
        from matplotlib.figure import Figure

        axes = axes if axes is not None else Figure(figsize=(4, 4)).add_subplot()
        union = self.union(num_clients)
        nodes = {"node_size": 320, "node_color": "C0", "font_size": 10, "font_color": "white", "font_weight": "bold"}
        nx.draw_networkx(union, nx.circular_layout(union), ax=axes, edge_color="0.6", **nodes)
        gap = self.spectral_gap(num_clients, round=None if self.period(num_clients) else 0)
        axes.set_title(f"{type(self).__name__}, {num_clients} clients, spectral gap {gap:.3g}")
        axes.set_axis_off()
        return axes

    def union(self, num_clients: int) -> nx.Graph:
        """All edges of a period; those of round 0 if there is no period."""
        return nx.compose_all([self.graph(num_clients, round) for round in range(self.period(num_clients) or 1)])

    def _check_connected(self, union: csr_array) -> None:
        # Under doubly stochastic weights a weakly connected graph is strongly connected: one test serves both.
        parts = connected_components(union, directed=False, return_labels=False)
        if parts > 1:
            raise ValueError(
                f"{type(self).__name__} with num_clients={union.shape[0]} is not connected: it falls into {parts} "
                "parts that would never agree. Add edges between them, or use another topology."
            )

    def _matrix(self, num_clients: int, round: int) -> csr_array:
        token = DRAWS_PAIRWISE.set(self._is_always_pairwise or DRAWS_PAIRWISE.get())
        try:
            graph = self.graph(num_clients, round)
        finally:
            DRAWS_PAIRWISE.reset(token)
        name = type(self).__name__
        if set(graph) != set(range(num_clients)):
            raise ValueError(
                f"{name} has {len(graph)} nodes, but num_clients={num_clients}: its nodes must be the integers "
                f"0 .. {num_clients - 1}."
            )
        if nx.number_of_selfloops(graph):
            loop = next(iter(nx.nodes_with_selfloops(graph)))
            raise ValueError(f"{name} has a self loop at node {loop}: remove it, a client keeps the remaining weight.")
        return frozen(checked_doubly_stochastic(self._weigh(graph), name))

    def _weigh(self, graph: nx.Graph) -> Matrix:
        """The mixing matrix ``[N, N]`` of one graph."""
        if self.mixing == "uniform":
            return uniform_weights(graph, type(self).__name__)
        return metropolis_weights(graph, type(self).__name__)


def static_neighbors(topology: Topology, num_clients: int, method: str) -> Neighbors:
    """The adjacency lists for a method that needs one undirected graph for the whole run.

    Raises:
        ValueError: if the topology changes between rounds, is directed or is not connected.
    """
    if topology.period(num_clients) != 1:
        raise ValueError(
            f"{method} needs a fixed graph, but topology={type(topology).__name__} changes between rounds. Use a "
            "static, undirected topology (ring, torus, star, complete, ...)."
        )
    return topology.neighbors(num_clients)
