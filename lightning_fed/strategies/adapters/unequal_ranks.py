"""The base of strategies whose clients train LoRA adapters of different ranks."""

from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from lightning_fed.federation.algorithm import Local
from lightning_fed.federation.clients.models import Model
from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.strategies.adapters.client_ranks import ClientRanks, check_ranks, would_lose_weights
from lightning_fed.strategies.adapters.lora import LoraStrategy
from lightning_fed.strategies.decisions import decided
from lightning_fed.strategies.server.options import check_own_aggregation


class UnequalRankStrategy(LoraStrategy):
    """Client i trains the first r_i components of the global adapter, and has zeros for the others.

    If the adapter begins nonzero (PiSSA, OLoRA, LoftQ), the model needs the others too, so clients get them frozen.
    """

    _sends_all: bool | None = False

    def __init__(self, *, client_ranks: list[int] | None = None, **server: Any) -> None:
        check_ranks(client_ranks)
        super().__init__(**server)
        check_own_aggregation(self)
        self.client_ranks = client_ranks

    def prepare(self, module: nn.Module) -> None:
        super().prepare(module)
        self._sends_all = decided(self, "whole adapters", lambda: would_lose_weights(self.client_ranks, self), False)

    def setup_algorithm(self, rows: Tensor, exchange: Exchange) -> None:
        super().setup_algorithm(rows, exchange)
        self.check_factors_shared()
        self._ranks = ClientRanks(self.client_ranks, self)
        self._received = ClientRanks(None, self) if self._sends_all else self._ranks

    def starts(self, rows: Tensor) -> Tensor:
        return self.x.to(rows) * self._received.masks(self.exchange.present).to(rows.device)

    def start_round(self, rows: Tensor, buffers: Tensor, exchange: Exchange) -> None:
        self.client_weights.begin_round(self.federation)
        rows.copy_(self.starts(rows))  # components that are zero in both factors get no gradient
        exchange.count_download(self.cohort, self._received.sizes[self.cohort] * rows.element_size())
        if self.float_buffers == "mix":
            exchange.download(self.server_buffers, buffers, self.cohort)

    @property
    def corrects(self) -> bool:
        return self._sends_all or type(self).correct is not UnequalRankStrategy.correct

    def correct(self, g: Tensor, y: Tensor, local: Local) -> None:
        g *= self._ranks.masks(np.asarray(local.clients)).to(g.device)

    def uploaded(self, rows: Tensor) -> Tensor:
        """The contributors' models ``[S, P]`` on the host: what they have trained, and the rest as they received it."""
        senders = self.contributors
        self.exchange.count_upload(senders, self._ranks.sizes[senders] * rows.element_size())
        return torch.where(self._ranks.masks(senders), self.gathered(rows), self.x.cpu() if self._sends_all else 0)

    def personal_model(self, client: int) -> Model:
        model = self.global_model_for(client)
        model.parameters[: len(self.x)] *= self._received.masks(np.array([client]))[0].to(model.parameters.device)
        return model
