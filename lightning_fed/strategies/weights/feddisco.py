"""FedDisco: whose labels are far from balanced counts for less (Ye, Xu, Wang, Xu, Chen, Wang, ICML 2023)."""

from __future__ import annotations

from typing import Any, Literal, cast

import numpy as np
import torch

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.checks import check_choice, check_numbers
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.strategy import FederatedStrategy
from lightning_fed.strategies.weights.client_weights import ClientWeights


class FedDisco(ClientWeights):
    """``p_k`` in proportion to ``max(0, n_k / n - a d_k + b)``, ``d_k`` the client's share of all discrepancies.

    A client's discrepancy is the Kullback-Leibler divergence of its labels from the target. Sites with their own data
    send each other their label counts.

    Args:
        a: penalty on the discrepancy. The published code uses 0.5.
        b: offset added to every weight. The published code uses 0.1.
        target: the target label distribution: ``"uniform"``, or that of all clients' ``"data"``.

    Raises:
        ValueError: if a setting is out of range; before training, if the data have no labels.
    """

    _depends_on_data_only = True  # so a fit can check the weights of all rounds before its first step

    def __init__(self, a: float = 0.5, b: float = 0.1, target: Literal["uniform", "data"] = "uniform") -> None:
        check_numbers("[0, inf)", a=a, b=b)
        check_choice("target", target, "uniform", "data")
        self.a, self.b, self.target = a, b, target
        self._shards: Any = None  # whose labels have been counted
        self._counts = np.empty((0, 0))
        self._reloads = 0  # of the training data, before they were counted
        self._is_resumed = False

    def check_data(self, federation: Federation) -> None:
        if self._shards is not federation.shards:
            trainer: Any = federation.bank.module.trainer
            reloads = (every := trainer.reload_dataloaders_every_n_epochs) and trainer.current_epoch // every
            counts = self._count(federation)
            if not (self._is_resumed and federation.sources is not None and reloads == self._reloads):
                self._counts = counts
            elif not np.array_equal(counts, self._counts):
                rank_zero_warn(
                    "FedDisco keeps the checkpoint's label counts, although the clients' loaders now yield others. "
                    "That is right if a loader draws other samples in each pass. If you have changed the labels, load "
                    "only the weights with `load_from_checkpoint`."
                )
            self._shards, self._reloads, self._is_resumed = federation.shards, reloads, False

    def _count(self, federation: Federation) -> np.ndarray:
        strategy, ranks = cast(FederatedStrategy, federation.algorithm), federation.ranks
        clients = federation.exchange.clients if ranks.are_sites else range(federation.num_clients)
        try:
            counts = [np.bincount(strategy.labels_of(client)).tolist() for client in clients]
        except ValueError as error:
            raise ValueError(
                f"weighting={self!r} needs labels, but the training data has none ({error}). Use weighting='samples'."
            ) from error
        if ranks.are_sites:
            counts = [each for of_site in ranks.gather_sites("label counts", counts).values() for each in of_site]
        classes = max(map(len, counts))
        return np.stack([np.pad(each, (0, classes - len(each))) for each in counts])

    def state(self) -> dict[str, Any]:
        return super().state() | {"counts": torch.from_numpy(self._counts), "reloads": self._reloads}

    def load_state(self, state: dict[str, Any]) -> None:
        super().load_state(state)
        if len(state.get("counts", ())):
            self._counts, self._reloads = state["counts"].numpy(), state["reloads"]
            self._shards, self._is_resumed = None, True

    def of(self, contributors: np.ndarray, federation: Federation) -> np.ndarray:
        self.check_data(federation)
        classes = self._counts.shape[1]
        everybody = np.ones(classes) if self.target == "uniform" else self._counts.sum(axis=0)
        return self.weights(self._counts[contributors], everybody / everybody.sum())

    def weights(self, counts: np.ndarray, target: np.ndarray) -> np.ndarray:
        """Compute client weights from the sample counts per class, ``[S, classes]``."""
        samples = counts.sum(axis=1)
        q = counts / samples[:, None]
        d = np.sum(q * np.log(np.where(q > 0, q / np.where(target > 0, target, 1), 1)), axis=1)
        shares = d / d.sum() if d.sum() > 0 else d
        return np.maximum(0, samples / samples.sum() - self.a * shares + self.b)
