"""The one row of clients that share a model, into which each client's turn may write."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import torch
from torch import Tensor

from lightning_fed.federation.clients.bank import ClientBank
from lightning_fed.federation.clients.columns import Columns


class CommonRow:
    """Hides a turn's writes from the following turns, so that a write counts once and not once per client.

    Afterwards, each weight has the value of the last client that has changed it.
    """

    def __init__(self, bank: ClientBank) -> None:
        self._bank, self._layers = bank, bank.layers
        self._rows: list[Tensor] = []  # before the turns; and with their writes, once one has ended

    def begin(self, num_turns: int) -> None:
        is_shared = self._bank.one_model and num_turns > 1
        self._layers, self._rows = self._bank.layers, [self._row().clone()] if is_shared else []

    def end_turn(self) -> None:
        if not self._rows:
            return
        self._bank.own.detector.adopt_copies()
        row = self._row()
        if self._layers is not self._bank.layers:  # the turn has unfrozen parameters
            self._rows = Columns((self._layers, self._bank.layers)).widened(self._rows, [row] * len(self._rows))
            self._layers = self._bank.layers
        before = self._rows[0]
        self._rows = [before, torch.where(row == before, self._rows[-1], row)]
        self._show(before)

    def end(self) -> None:
        rows, self._rows = self._rows, []
        if len(rows) > 1:
            self._show(rows[1])

    @contextmanager
    def common_step(self) -> Iterator[None]:
        """The optimizer steps once, as the first client. What its hooks change beside the weights reaches all."""
        bank = self._bank
        before = [rows.matrix[0].clone() for rows in (bank.buffers, bank.counters)]
        with bank.own.on_behalf_of(bank.clients[0], bank.clients[1:]):
            yield
            bank.put_away()
        for matrix, first in zip((bank.buffers.matrix, bank.counters.matrix), before):
            matrix.copy_(torch.where(matrix[0] == first, matrix, matrix[0]))

    def _row(self) -> Tensor:
        self._bank.rows.take_over()
        return self._bank.rows.matrix[0]

    def _show(self, values: Tensor) -> None:
        self._bank.rows.overwrite(values)
        self._bank.sync()
