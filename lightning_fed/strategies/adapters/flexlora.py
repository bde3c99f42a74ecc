"""FlexLoRA: clients of unequal rank get truncated SVDs of the mean product (Bai et al., NeurIPS 2024)."""

from typing import Any

import numpy as np
import torch
from torch import Tensor

from lightning_fed.federation.clients.models import Model
from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.strategies.adapters.client_ranks import ClientRanks, check_ranks
from lightning_fed.strategies.adapters.lora import LoraStrategy
from lightning_fed.strategies.adapters.lora_layers import stacked
from lightning_fed.strategies.adapters.truncation import truncate_into
from lightning_fed.strategies.server.options import check_own_aggregation


class FlexLoRAStrategy(LoraStrategy):
    """With ``U S V^T = sum_i p_i B_i A_i``, client i gets the first r_i components of ``B = U S`` and ``A = V^T``.

    Args:
        client_ranks: r_i for each client, at most the rank of the model's adapter; by default that rank.
        **server: see :class:`~lightning_fed.strategies.server.server.ServerStrategy`.
    """

    supports_sample_privacy = True

    def __init__(self, *, client_ranks: list[int] | None = None, **server: Any) -> None:
        check_ranks(client_ranks)
        super().__init__(**server)
        check_own_aggregation(self)
        self.client_ranks = client_ranks

    def setup_algorithm(self, rows: Tensor, exchange: Exchange) -> None:
        super().setup_algorithm(rows, exchange)
        self.check_factors_shared()
        self._ranks = ClientRanks(self.client_ranks, self)

    def starts(self, rows: Tensor) -> Tensor:
        return self.x.to(rows) * self._ranks.masks(self.exchange.present).to(rows.device)

    def start_round(self, rows: Tensor, buffers: Tensor, exchange: Exchange) -> None:
        self.client_weights.begin_round(self.federation)
        rows.copy_(self.starts(rows))  # components that are zero in both factors get no gradient
        exchange.count_download(self.cohort, self._ranks.sizes[self.cohort] * rows.element_size())
        if self.float_buffers == "mix":
            exchange.download(self.server_buffers, buffers, self.cohort)

    def server_step(self, rows: Tensor) -> None:
        senders = self.contributors
        self.exchange.count_upload(senders, self._ranks.sizes[senders] * rows.element_size())
        p_S = torch.from_numpy(self.aggregation_weights()[senders])
        clients = self.gathered(rows) * self._ranks.masks(senders)
        x = torch.where(self._ranks.is_factor, self.x.cpu(), (p_S @ clients).to(self.x.dtype))
        new, sent = self.parameters_in(x), self.parameters_in(clients)
        for lora in self.loras:
            truncate_into(*lora.factors(new), *stacked(*lora.factors(sent), p_S))
        self.move_to(x)

    def personal_model(self, client: int) -> Model:
        """The global model truncated to the client's rank."""
        model = self.global_model_for(client)
        model.parameters[: len(self.x)] *= self._ranks.masks(np.array([client]))[0].to(model.parameters.device)
        return model
