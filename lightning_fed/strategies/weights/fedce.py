"""FedCE: who adds what the others lack counts for more (Jiang et al., CVPR 2023)."""

from __future__ import annotations

import warnings
from typing import Any, ClassVar, Literal, cast

import numpy as np
import torch

from lightning_fed.checks import check_choice
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.strategy import FederatedStrategy
from lightning_fed.second_pass import MissingForward, training_loss
from lightning_fed.strategies.weights.client_weights import ClientWeights, ComparesUpdates


class FedCE(ClientWeights):
    """``p_k`` in proportion to ``c_k + e_k``, each first normalized to sum to 1.

    ``c_k = 1 - mean over rounds of cos(k's update, the others' mean update)``; e_k is the loss on k's training data of
    the others' mean model of the last round, which costs a pass over the data each round.

    Args:
        combine: ``"plus"``, or ``"times"`` for ``c_k e_k``.

    Raises:
        ValueError: if ``combine`` is unknown.
    """

    remembers = 4  # last weight, rounds, their mean cosine, last loss
    needs: ClassVar = {**ClientWeights.needs, "full_participation": "a client is compared with all others"}
    looks_at_updates = True

    def __init__(self, combine: Literal["plus", "times"] = "plus") -> None:
        check_choice("combine", combine, "plus", "times")
        self.combine = combine

    def check_data(self, federation: Federation) -> None:
        if not cast(FederatedStrategy, federation.algorithm)._connected_module.automatic_optimization:
            raise ValueError(
                f"weighting={self!r} calls training_step to measure losses, which would train the model under manual "
                "optimization. Use another weighting."
            )

    def of(self, contributors: np.ndarray, federation: Federation) -> np.ndarray:
        weights, rounds, cosines, losses = self.history
        last = weights[contributors] if weights.any() else np.ones(len(contributors))
        found = cosines_with_others(cast(ComparesUpdates, federation.algorithm).products_of_updates(), last)
        rounds[contributors] += 1
        cosines[contributors] += (found - cosines[contributors]) / rounds[contributors]
        weights[:] = 0
        weights[contributors] = self.weights(cosines[contributors], losses[contributors])
        return weights[contributors]

    def weights(self, cosines: np.ndarray, losses: np.ndarray) -> np.ndarray:
        """Compute client weights from the mean cosines and the losses of the others' models, ``[S]`` each."""
        c, e = shares(1 - cosines), shares(losses)
        return shares(c + e if self.combine == "plus" else c * e)

    def look_back(self, federation: Federation) -> None:
        strategy: Any = federation.algorithm
        p = torch.from_numpy(self.history[0, federation.exchange.present]).to(strategy.x).unsqueeze(1)
        mean = strategy.x
        if strategy.server.has_optimizer or not strategy.declares("is_plain_average"):  # x is not the clients' mean
            mean = federation.exchange.mean(federation.rows, self.history[0]).to(mean)
        others = (mean - p * federation.rows) / (1 - p).clamp(min=1e-6)
        losses = np.zeros(len(others))
        for slot, client in enumerate(federation.bank.present):
            try:
                losses[slot] = strategy.each_client(training_loss, others, [client]).item()
            except MissingForward:
                warnings.warn("training_step skips all data of a client, whose loss FedCE takes as 0.", stacklevel=1)
        self.history[3] = federation.exchange.gather_rows(losses)
        if (self.history[3] < 0).any():
            warnings.warn("FedCE takes a negative loss as 0. Add a constant that makes it positive.", stacklevel=1)


def cosines_with_others(products: np.ndarray, weights: np.ndarray) -> np.ndarray:
    """Between each update and the weighted mean of the others, ``[S]``, from inner products ``[S, S]``."""
    others = np.tile(weights, (len(weights), 1)) * (1 - np.eye(len(weights)))
    lengths = np.sqrt(np.diag(products) * np.maximum(0, np.einsum("ki,ij,kj->k", others, products, others)))
    along: np.ndarray = np.einsum("ki,ik->k", others, products)
    return np.divide(along, lengths, out=np.zeros_like(along), where=lengths > 0)


def shares(numbers: np.ndarray) -> np.ndarray:
    """Brought to a sum of 1, none of them below a millionth."""
    positive = np.maximum(numbers, 1e-6)
    return positive / positive.sum()
