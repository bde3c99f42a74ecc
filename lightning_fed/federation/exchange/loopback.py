"""The exchange of a single rank: all clients are here."""

from __future__ import annotations

from torch import Tensor

from lightning_fed.federation.exchange.exchange import Exchange, SharedMessages
from lightning_fed.federation.exchange.mixing import MixingPlan, columns_per_block
from lightning_fed.topology.mixing_matrix import Matrix


class LoopbackExchange(Exchange):
    """All clients on one rank: mixing is a matrix product."""

    def sum(self, tensor: Tensor) -> Tensor:
        return tensor

    def _mix(self, rows_CP: Tensor, plan: MixingPlan) -> None:
        for block in rows_CP.split(columns_per_block(rows_CP), dim=1):
            block.copy_(self._mixed(block, block[:0], plan))

    def share(self, messages_CB: Tensor, support_NN: Matrix) -> SharedMessages:
        return SharedMessages(self.clients, lambda: messages_CB)
