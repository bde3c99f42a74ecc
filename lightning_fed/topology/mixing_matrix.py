"""Weights of a graph's edges: making, checking and restricting mixing matrices, in memory proportional to the edges.

Shapes: N = clients, E = non-zero entries. A mixing matrix is float64 ``[N, N]``, non-negative and doubly stochastic.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import networkx as nx
import numpy as np
from scipy.sparse import csr_array, issparse, sparray

SUM_TOLERANCE = 1e-8

type Matrix = np.ndarray | sparray


class Entries(NamedTuple):
    """The non-zero entries of a matrix, ``[E]`` each, sorted by row and then by column."""

    rows: np.ndarray
    columns: np.ndarray
    values: np.ndarray

    def where(self, keep: np.ndarray) -> Entries:
        return Entries(self.rows[keep], self.columns[keep], self.values[keep])


def entries_of(matrix: Matrix) -> Entries:
    """The non-zero entries of a dense or sparse matrix."""
    if isinstance(matrix, np.ndarray):
        rows, columns = np.nonzero(matrix)
        return Entries(rows, columns, np.asarray(matrix)[rows, columns])
    matrix = matrix.tocsr()
    if not matrix.has_canonical_format:
        matrix = matrix.copy()
        matrix.sum_duplicates()
    rows = np.repeat(np.arange(matrix.shape[0]), np.diff(matrix.indptr))
    return Entries(rows, matrix.indices.astype(np.int64), matrix.data).where(matrix.data != 0)


def with_diagonal(edges: Entries, diagonal: np.ndarray) -> csr_array:
    """The sparse sum of these entries, in any order, and a diagonal ``[N]``."""
    nodes = np.arange(len(diagonal))
    rows, columns, values = map(np.concatenate, zip(edges, (nodes, nodes, diagonal)))
    matrix = csr_array((values, (rows, columns)), shape=(len(nodes), len(nodes)))
    matrix.eliminate_zeros()
    return matrix


def with_remainder(edges: Entries, num_clients: int) -> csr_array:
    """The same, with the diagonal that brings each row's sum to 1."""
    return with_diagonal(edges, 1 - np.bincount(edges.rows, edges.values, num_clients))


def edges_of(graph: nx.Graph, weight: str | None = None) -> Entries:
    """A graph's edges from column to row, with their attribute ``weight`` or 1; parallel edges add up."""
    return entries_of(nx.to_scipy_sparse_array(graph, range(len(graph)), np.float64, weight, format="coo").T)


def metropolis_weights(graph: nx.Graph, name: str) -> csr_array:
    """Metropolis-Hastings weights ``[N, N]`` of an undirected graph; ``name`` is for the message."""
    if graph.is_directed():
        raise ValueError(
            f"{name} is directed, where mixing='metropolis' is not doubly stochastic: make it undirected, or use "
            "mixing='uniform' if all in- and out-degrees are equal."
        )
    i, j, counts = edges_of(graph)
    degrees = np.bincount(i, counts, len(graph))
    return with_remainder(Entries(i, j, counts / (1 + np.maximum(degrees[i], degrees[j]))), len(graph))


def uniform_weights(graph: nx.Graph, name: str) -> csr_array:
    """``1 / (1 + degree)`` for every in-neighbour and oneself, ``[N, N]``; ``name`` is for the message."""
    i, j, counts = edges_of(graph)
    degrees = np.concatenate([np.bincount(ends, counts, len(graph)) for ends in (i, j)]).astype(int)
    if degrees.min() != degrees.max():
        way_out = "make them equal" if graph.is_directed() else "use mixing='metropolis'"
        raise ValueError(
            f"mixing='uniform' of {name} with num_clients={len(graph)} is not doubly stochastic, because its degrees "
            f"range from {degrees.min()} to {degrees.max()}: {way_out}."
        )
    return with_diagonal(Entries(i, j, counts / (1 + degrees[0])), np.full(len(graph), 1 / (1 + degrees[0])))


def checked_doubly_stochastic(matrix: Matrix, name: str) -> csr_array:
    """Return the weights as a new sparse matrix, or refuse them with the entry, row or column that is worst.

    Raises:
        ValueError: if an entry is negative, or a row or column sum differs from 1 by more than 1e-8.
    """
    rows, columns, values = entries_of(matrix)
    if not values.min(initial=0) >= -SUM_TOLERANCE:  # also true of nan
        worst = int(values.argmin())
        raise ValueError(
            f"the mixing matrix of {name} has the entry W[{rows[worst]}, {columns[worst]}] = {values[worst]:.6g}, but "
            "no weight may be negative: lower the weights of that client's edges."
        )
    for ends, line in ((rows, "row"), (columns, "column")):
        sums = np.bincount(ends, values, matrix.shape[0])
        worst = int(np.abs(sums - 1).argmax())
        if abs(sums[worst] - 1) > SUM_TOLERANCE:
            raise ValueError(
                f"the mixing matrix of {name} is not doubly stochastic: {line} {worst} sums to {sums[worst]:.6g}, "
                "not 1. Correct the weights, or use mixing='metropolis' on an undirected graph."
            )
    rows, columns, values = Entries(rows, columns, values).where(values > 0)
    return csr_array((values, (rows, columns)), shape=matrix.shape)


def frozen(weights: Any) -> Any:
    """The same dense or CSR array, read-only: matrices are shared between rounds."""
    (weights.data if issparse(weights) else weights).setflags(write=False)
    return weights


def is_symmetric(weights: Matrix) -> bool:
    return bool(abs(weights - weights.T).max() <= SUM_TOLERANCE)


def restrict(weights: Matrix, present: np.ndarray) -> Matrix:
    """The mixing matrix of a round in which some clients are absent: they neither send nor receive.

    The weight that a client gives to an absent neighbour goes to itself; an absent client keeps its row.

    Args:
        weights: symmetric and doubly stochastic, ``[N, N]``; the result is sparse if this is.
        present: bool ``[N]``.

    Returns:
        Read-only, symmetric and doubly stochastic ``[N, N]``; ``weights`` itself if everybody is present.

    Raises:
        ValueError: if the weights are not symmetric, where the result would not be doubly stochastic.
    """
    if present.shape != weights.shape[:1]:
        raise ValueError(f"present has shape {present.shape}, but there are {weights.shape[0]} clients.")
    if present.all():
        return weights
    if not is_symmetric(weights):
        raise ValueError(
            "the weights of a directed topology are not doubly stochastic when clients are absent: use full "
            "participation (participation=None) or an undirected topology (ring, torus, star, complete, ...)."
        )
    entries = entries_of(weights)
    edges = entries.where(present[entries.rows] & present[entries.columns] & (entries.rows != entries.columns))
    restricted = with_diagonal(edges, np.maximum(1 - np.bincount(edges.rows, edges.values, len(present)), 0))
    return frozen(restricted if issparse(weights) else restricted.toarray())
