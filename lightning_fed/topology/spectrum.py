"""How far a product P of mixing matrices is from exact averaging, ``||P - 11^T/N||_2``, also for large graphs."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import reduce

import numpy as np
from scipy.sparse import csc_array, csr_array, identity
from scipy.sparse.linalg import ArpackNoConvergence, LinearOperator, eigsh, splu

EXACT_CONSENSUS = 1e-12
DENSE_CLIENTS = 500
LANCZOS_VECTORS, LANCZOS_RESTARTS = 40, 60
SHIFT = 1e-12  # makes the Laplacian invertible


def distance_from_averaging(matrices: Sequence[csr_array]) -> float:
    """The norm for ``P = matrices[-1] @ ... @ matrices[0]``; 0 if it is below rounding.

    Lanczos iteration converges on well-connected graphs. The others, such as rings, have small separators, so their
    Laplacian ``I - P^T P`` has a sparse factorization, and the inverse separates its smallest eigenvalues.
    """
    num_clients = matrices[0].shape[0]

    def mixed(x: np.ndarray) -> np.ndarray:
        return np.asarray(reduce(lambda product, matrix: matrix @ product, matrices, x))

    if num_clients <= DENSE_CLIENTS:
        distance = float(np.linalg.norm(mixed(np.eye(num_clients)) - 1 / num_clients, 2))
        return distance if distance > EXACT_CONSENSUS else 0.0
    start = np.random.default_rng(0).standard_normal(num_clients)
    start -= start.mean()
    if np.linalg.norm(mixed(start)) <= EXACT_CONSENSUS * np.linalg.norm(start):
        return 0.0
    transposed = [matrix.T for matrix in reversed(matrices)]
    try:
        squared = top_eigenvalue(lambda x: reduce(lambda y, matrix: matrix @ y, transposed, mixed(x)), start)
    except ArpackNoConvergence:
        product = reduce(lambda before, matrix: matrix @ before, matrices)
        factors = splu(csc_array((1 + SHIFT) * identity(num_clients) - product.T @ product))
        squared = 1 - (1 / top_eigenvalue(factors.solve, start) - SHIFT)
    return math.sqrt(min(squared, 1.0))


def top_eigenvalue(apply: Callable[[np.ndarray], np.ndarray], start: np.ndarray) -> float:
    """The largest eigenvalue of a symmetric operator on the vectors of mean 0."""

    def centered(x: np.ndarray) -> np.ndarray:
        y = apply(x - x.mean())
        return np.asarray(y - y.mean())

    operator = LinearOperator((len(start), len(start)), centered, dtype=np.float64)
    limits = {"ncv": LANCZOS_VECTORS, "maxiter": LANCZOS_RESTARTS, "tol": 1e-8}
    return float(eigsh(operator, 1, which="LA", v0=start, return_eigenvectors=False, **limits)[0])
