"""FedEx-LoRA: the error of averaging the factors goes into the frozen base weights (Singhal et al. 2024)."""

from typing import Any

import torch
from torch import Tensor

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.federation.clients.models import Model
from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.strategies.adapters.changed_base import ChangedBase, check_writable, save_base_too
from lightning_fed.strategies.adapters.lora_layers import stacked
from lightning_fed.strategies.server.options import check_own_aggregation


class FedExLoRAStrategy(ChangedBase):
    """Averages A and B, and adds ``s (sum_i p_i B_i A_i - B A)`` to W, so the model is the mean of the clients'.

    Args:
        **server: see :class:`~lightning_fed.strategies.server.server.ServerStrategy`.
    """

    supports_sample_privacy = _writes_frozen_weights = True
    shared = ("pending",)
    pending: Tensor  # the rank of the residuals that each client has yet to download, in multiples of r

    def __init__(self, **server: Any) -> None:
        super().__init__(**server)
        check_own_aggregation(self)

    def setup_algorithm(self, rows: Tensor, exchange: Exchange) -> None:
        super().setup_algorithm(rows, exchange)
        self.pending = torch.zeros(self.num_clients, dtype=torch.int64)
        self.check_factors_shared()
        check_writable(self.bank.module, self.loras)
        save_base_too(self.bank.module)
        if self._is_fitting:
            rank_zero_warn(
                "FedExLoRAStrategy changes the base weights, so the adapter alone is not the trained model. Export a "
                "model that you load from a checkpoint with merge_and_unload().save_pretrained(...)."
            )

    def start_round(self, rows: Tensor, buffers: Tensor, exchange: Exchange) -> None:
        super().start_round(rows, buffers, exchange)
        cohort, x = torch.from_numpy(self.cohort), self.parameters_in(self.x)
        sizes = torch.zeros_like(cohort)
        for lora in self.loras:  # as factors, or as a matrix if that is smaller
            as_factors = self.pending[cohort] * (x[lora.a].numel() + x[lora.b].numel())
            sizes += as_factors.clamp(max=lora.base.numel()) * lora.base.element_size()
        exchange.count_download(self.cohort, sizes.numpy())
        self.pending[cohort] = 0

    def server_step(self, rows: Tensor) -> None:
        p = self.aggregation_weights()
        self.move_to(self.upload(rows, weights=p))
        clients, p_S = self.gathered(rows), torch.from_numpy(p[self.contributors])
        deviations = self.parameters_in(clients - p_S @ clients)
        for lora in self.loras:  # sum_i p_i (B_i - B)(A_i - A) is the residual without its cancellation
            a, b = (factor.to(lora.base) for factor in stacked(*lora.factors(deviations), p_S))
            lora.add_to_base(lora.scaling * b @ a)
        self.pending += len(p_S) - 1

    def personal_model(self, client: int) -> Model:
        """The global model: a client's own factors do not fit the new base weights."""
        return self.global_model_for(client)
