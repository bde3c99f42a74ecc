"""Whether predictions depend on a group, in a whole federation and within its clients (Hamman, Dutta, ICLR 2024).

Shapes: B = samples of a batch, Z = groups, Y = predictions that can be made, S = clients.
"""

from __future__ import annotations

from typing import Any

import numpy as np
import torch
from torch import Tensor

from lightning_fed.checks import check_counts
from lightning_fed.metrics.exact_metric import Float64Sums


class FairnessDecomposition(Float64Sums):
    """Global and local disparity and their components, in bits; 0 is fair.

    A client sends only its ``Z x Y`` counts, not its samples.

    Args:
        num_groups: number of values Z of the sensitive attribute.
        num_predictions: number of classes Y that the model may predict.
        num_clients: number of clients S.
        **settings: keyword arguments for :class:`torchmetrics.Metric`.

    Raises:
        ValueError: if a number is too small; in ``update``, if a value is out of range.
    """

    higher_is_better = False
    plot_lower_bound = 0.0
    counts: Tensor

    def __init__(self, num_groups: int, num_predictions: int, num_clients: int, **settings: Any) -> None:
        super().__init__(**settings)
        check_counts(2, num_groups=num_groups, num_predictions=num_predictions)
        check_counts(num_clients=num_clients)
        self.shape = num_groups, num_predictions, num_clients
        self.add_state("counts", torch.zeros(self.shape, dtype=torch.int64), dist_reduce_fx="sum")

    def update(self, groups: Tensor, predictions: Tensor, clients: Tensor) -> None:
        """Add a batch.

        Args:
            groups: group of each sample, int64 ``[B]``.
            predictions: classes, int64 ``[B]``.
            clients: client of each sample, int64 ``[B]``.
        """
        cells = torch.zeros_like(groups, dtype=torch.int64)
        for name, values, count in zip(
            ("groups", "predictions", "clients"), (groups, predictions, clients), self.shape
        ):
            if values.is_floating_point() or ((values < 0) | (values >= count)).any():
                raise ValueError(f"{name} must be integers in 0 .. {count - 1}, but are {values.tolist()[:10]}.")
            cells = cells * count + values
        self.counts += torch.bincount(cells, minlength=self.counts.numel()).view(self.shape).to(self.counts.device)

    def compute(self) -> dict[str, Tensor]:
        """Float64 scalars:

        * ``global``, ``I(Z; Y)``: mutual information between group and prediction;
        * ``local``, ``I(Z; Y | S)``: the same, conditioned on the client;
        * ``unique``: disparity that is both global and local;
        * ``redundant = global - unique``: disparity that arises because groups are unequally spread over clients;
        * ``masked = local - unique``: disparity within clients that cancels globally.
        """
        P = self.counts.cpu().numpy() / max(int(self.counts.sum()), 1)
        everywhere, within, unique = information(P.sum(axis=2, keepdims=True)), information(P), unique_information(P)
        found = {"global": everywhere, "local": within, "unique": unique}
        found |= {"redundant": everywhere - unique, "masked": within - unique}
        return {name: torch.tensor(max(bits, 0.0), dtype=torch.float64) for name, bits in found.items()}


def information(P: np.ndarray) -> float:
    """``I(Z; Y | S)`` in bits, of probabilities ``[Z, Y, S]``."""
    P_zs, P_ys, P_s = P.sum(axis=1, keepdims=True), P.sum(axis=0, keepdims=True), P.sum(axis=(0, 1))
    quotient = ratio(P * P_s, P_zs * P_ys)  # also 0 where a tiny probability underflows
    return float(np.sum(P * np.log2(quotient, where=quotient > 0, out=np.zeros(P.shape))))


def unique_information(P: np.ndarray, tolerance: float = 1e-11, most_turns: int = 10_000) -> float:
    """The smallest ``I_Q(Z; Y | S)`` of all Q ``[Z, Y, S]`` with ``Q(z, y) = P(z, y)`` and ``Q(z, s) = P(z, s)``.

    ``I_Q = min_r D(Q || P(z, s) r(y | s))`` is convex in Q and r together. Given r the best Q is
    ``a(z, y) b(z, s) r(y | s)``, with a and b from the marginals (Sinkhorn); given Q the best r is ``Q(y | s)``. All
    are found in turn.
    """
    P_zy, P_zs = P.sum(axis=2, keepdims=True), P.sum(axis=1, keepdims=True)
    Q, b = ratio(P_zy * P_zs, P.sum(axis=(1, 2), keepdims=True)), P_zs
    for _ in range(most_turns):
        r = ratio(Q.sum(axis=0), Q.sum(axis=(0, 1)))
        a = ratio(P_zy, (b * r).sum(axis=2, keepdims=True))
        b = ratio(P_zs, (a * r).sum(axis=1, keepdims=True))
        before, Q = Q, a * b * r
        if np.abs(Q - before).max() < tolerance:
            break
    return information(Q)


def ratio(a: np.ndarray, b: np.ndarray) -> np.ndarray:
    """``a / b``, 0 where b is 0."""
    return np.divide(a, b, out=np.zeros(np.broadcast(a, b).shape), where=b > 0)
