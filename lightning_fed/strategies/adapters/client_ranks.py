"""Clients with smaller LoRA ranks than the model's, whose factors are padded with zeros.

Shapes: N = clients, P = parameters in a row.
"""

from __future__ import annotations

import numpy as np
import torch
from torch import Tensor

from lightning_fed.checks import check_counts
from lightning_fed.strategies.adapters.lora import LoraStrategy


def check_ranks(client_ranks: list[int] | None) -> None:
    """Raise a ValueError unless the setting is None or a list of positive integers."""
    if client_ranks is not None and not (isinstance(client_ranks, (list, tuple, np.ndarray)) and len(client_ranks)):
        raise ValueError(f"client_ranks={client_ranks!r} must be a list with one rank per client.")
    for rank in () if client_ranks is None else client_ranks:
        check_counts(client_ranks=rank)


def would_lose_weights(client_ranks: list[int] | None, strategy: LoraStrategy) -> bool:
    """Whether truncating the module's adapters to the smallest rank would change the model."""
    factors = (lora.layer.lora_B[lora.adapter].weight for lora in strategy.loras if not lora.variant)
    return client_ranks is not None and any(b[:, min(client_ranks) :].any() for b in factors)


class ClientRanks:
    """Which elements of a row each client has; all tensors are on the host.

    Attributes:
        is_factor: whether an element belongs to an A or a B, ``[P]``.
        sizes: the number of elements that each client has, ``[N]``.

    Raises:
        ValueError: if there is not one rank per client, or one exceeds the model's.
    """

    def __init__(self, client_ranks: list[int] | None, strategy: LoraStrategy) -> None:
        self._component = torch.zeros(len(strategy.x), dtype=torch.int32)  # from 1; 0 for other parameters
        for lora in strategy.loras:
            a, b = lora.factors(strategy.parameters_in(self._component))
            b[:] = numbers = torch.arange(1, len(a) + 1)
            a[:] = numbers.unsqueeze(1)
        largest, num_clients = int(self._component.max()), strategy.num_clients
        self._ranks = np.array([largest] * num_clients if client_ranks is None else client_ranks)
        if len(self._ranks) != num_clients:
            raise ValueError(f"client_ranks has {len(self._ranks)} entries for {num_clients} clients. Give one each.")
        if self._ranks.max() > largest:
            raise ValueError(
                f"client_ranks goes up to {self._ranks.max()}, but the model's adapter has rank {largest}. Set r in "
                "the LoraConfig to the largest client rank."
            )
        self.is_factor = self._component > 0
        self.sizes = self._component.bincount().cumsum(0).numpy()[self._ranks]

    def masks(self, clients: np.ndarray) -> Tensor:
        """Bool ``[clients, P]``."""
        return self._component <= torch.from_numpy(self._ranks[clients]).unsqueeze(1)
