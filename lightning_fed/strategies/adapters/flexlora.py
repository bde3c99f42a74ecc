"""FlexLoRA: clients of unequal rank get truncated SVDs of the mean product (Bai et al., NeurIPS 2024)."""

import torch
from torch import Tensor

from lightning_fed.strategies.adapters.lora_layers import stacked
from lightning_fed.strategies.adapters.truncation import truncate_into
from lightning_fed.strategies.adapters.unequal_ranks import UnequalRankStrategy


class FlexLoRAStrategy(UnequalRankStrategy):
    """With ``U S V^T = sum_i p_i B_i A_i``, client i gets the first r_i components of ``B = U S`` and ``A = V^T``.

    Args:
        client_ranks: r_i for each client, at most the rank of the model's adapter; by default that rank.
        **server: see :class:`~lightning_fed.strategies.server.server.ServerStrategy`.
    """

    supports_sample_privacy = True

    def server_step(self, rows: Tensor) -> None:
        clients, p_S = self.uploaded(rows), torch.from_numpy(self.aggregation_weights()[self.contributors])
        x = torch.where(self._ranks.is_factor, self.x.cpu(), (p_S @ clients).to(self.x.dtype))
        new, sent = self.parameters_in(x), self.parameters_in(clients)
        for lora in self.loras:
            truncate_into(*lora.factors(new), *stacked(*lora.factors(sent), p_S))
        self.move_to(x)
