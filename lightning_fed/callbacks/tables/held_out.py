"""The rows of one validation. They stay within a site. Shapes: R = rows, F = features, K = classes or 1."""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np

from lightning_fed.data import ClientDataModule


class HeldOut(NamedTuple):
    """Each row's site (empty if unknown), target, prediction ``[R, K]``, loss and sparse features ``[R, F]``."""

    sites: np.ndarray
    targets: np.ndarray
    predicted: np.ndarray
    losses: np.ndarray
    inputs: Any

    @classmethod
    def join(cls, parts: list[HeldOut]) -> HeldOut:
        from scipy import sparse

        sites, targets, predicted, losses = map(np.concatenate, zip(*(part[:-1] for part in parts)))
        return cls(sites, targets, predicted, losses, sparse.vstack([part.inputs for part in parts], "csr"))

    def to_plain(self) -> list[Any]:
        """For the other ranks of the site."""
        arrays = *self[:-1], self.inputs.data, self.inputs.indices, self.inputs.indptr
        return [*(each.tolist() for each in arrays), self.inputs.shape[1]]

    @classmethod
    def from_plain(cls, plain: list[Any]) -> HeldOut:
        from scipy import sparse

        sites, targets, predicted, losses, *matrix = map(np.array, plain[:-1])
        return cls(sites, targets, predicted, losses, sparse.csr_matrix((*matrix,), shape=(len(sites), plain[-1])))

    def persons(self, data: ClientDataModule) -> np.ndarray:
        """A number for each row's person. Unless the rows are the data module's hold-out, each is its own."""
        persons, parts = data.persons, data.train_dataset.client_eval_indices
        if persons is not None and parts and data.datasets.val is None:
            rows = np.concatenate(parts)
            if np.array_equal(data.datasets.train.targets[rows], self.targets):  # type: ignore[attr-defined]
                return np.asarray(persons)[rows]
        return np.arange(len(self.targets))
