"""Several models per client, of which one at a time is in the bank's matrices.

Shapes: C = clients on this rank, P = parameters in a row, B = elements of float buffers.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from lightning_fed.federation.clients.bank import ClientBank
from lightning_fed.federation.plan.phases import MAIN

KINDS = ("rows", "buffers", "counters")


class Model(NamedTuple):
    """Flattened parameters ``[P]`` and float buffers ``[B]``; ``[C, P]`` and ``[C, B]`` for all clients of a rank.

    The parameters include the personalized ones, which come last.
    """

    parameters: Tensor
    buffers: Tensor


class ModelStore:
    """Holds the client models that are not training. All start as copies of the initial model.

    Activating a model exchanges it with the main model, so the store needs one set of matrices per additional model.

    Args:
        bank: the clients of this rank; all have rows.
        names: the models besides the main one.
    """

    def __init__(self, bank: ClientBank, names: Sequence[str]) -> None:
        self._bank = bank
        self._stored = {
            name: [vector.to(bank.rows_device).repeat(len(bank.clients), 1) for vector in bank.consensus]
            for name in names
        }

    @property
    def active(self) -> str:
        """The model that is in the bank."""
        return self._bank.training.model

    def __getitem__(self, name: str) -> Model:
        """A model of all clients, as views that stay valid until the next phase begins."""
        if name == self.active:
            return Model(self._bank.rows.matrix, self._bank.buffers.matrix)
        return Model(*self._stored[self.active if name == MAIN else name][:2])

    @torch.no_grad()
    def activate(self, name: str) -> None:
        """Put a model, with its buffers and optimizer state, into the bank."""
        if name == self.active:
            return
        self._bank.bind_nothing()
        for other in (each for each in (self.active, name) if each != MAIN):
            for rows, stored in zip(self._bank.matrices, self._stored[other]):
                for one, two in zip(rows.matrix, stored) if rows.width else ():
                    kept = one.clone()
                    one.copy_(two)
                    two.copy_(kept)
        self._bank.training.switch_to(name)

    def copy_main_counters(self, slot: int) -> None:
        """Give a client's active model the integer buffers of its main model."""
        if self.active != MAIN:
            self._bank.counters.matrix[slot] = self._stored[self.active][2][slot]

    def inactive_rows(self) -> list[Tensor]:
        """The parameters of each model that is not in the bank, ``[C, P]``."""
        return [rows for rows, *_ in self._stored.values()]

    def overwrite_buffers(self, changed: Tensor, old: Tensor, new: Tensor) -> None:
        """Pass a hook's write on to the inactive models. They keep float buffers that they have trained themselves."""
        for _, buffers, counters in self._stored.values():
            matrix = buffers if new.is_floating_point() else counters
            follows = matrix is counters or torch.isclose(matrix, old.to(matrix))
            matrix.copy_(torch.where(changed.to(matrix.device) & follows, new.to(matrix), matrix))

    def restart(self, client: int) -> None:
        """Replace a client's models that are not finite with its main model."""
        slot = self._bank.slot(client) if self._stored else 0
        for matrices in self._stored.values():
            if not matrices[0][slot].isfinite().all():
                for stored, rows in zip(matrices, self._bank.matrices):
                    stored[slot] = rows.matrix[slot]

    def matrices(self) -> dict[str, Tensor]:
        """What a checkpoint stores, by name; it is restored in place."""
        return {f"{name}/{kind}": each for name, stored in self._stored.items() for kind, each in zip(KINDS, stored)}
