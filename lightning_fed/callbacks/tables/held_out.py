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
        """A number for each row's person. A row whose person is unknown is its own."""
        from lightning_fed.data.identifiers import number_persons

        persons, parts = data.persons, data.train_dataset.client_eval_indices
        table: Any = data.datasets.val
        if persons is not None and table is None and parts:
            table, rows = data.datasets.train, np.concatenate(parts)
        elif persons is not None and table is not None and (name := table.find(data.identifiers.person)):
            persons = number_persons(table.table, name)
            rows = np.concatenate(getattr(data._val_by_client, "client_indices", [np.arange(len(table))]))
        else:
            return np.arange(len(self.targets))
        if np.array_equal(table.targets[rows], self.targets):
            return np.asarray(persons)[rows]
        # Ranks return their rows in another order, so rows are matched by their values.
        known: dict[int, list[int]] = {}
        for row in rows:
            key = hash((*table.inputs([row])[0].tolist(), table.targets[row].item()))
            known.setdefault(key, []).append(persons[row])
        keys = (hash((*x.toarray()[0].tolist(), y)) for x, y in zip(self.inputs, self.targets.tolist()))
        return np.array([(known.get(key) or [-1 - at]).pop() for at, key in enumerate(keys)])
