"""A penalty that keeps layers as trainable as they began (Lewandowski et al., ICLR 2025, "Learning Continually by
Spectral Regularization", arXiv 2406.06811)."""

from __future__ import annotations

import torch
from torch import Tensor, nn

from lightning_fed.checks import check_counts


class SpectralRegularization(nn.Module):
    """``sum (s(W)^k - 1)^2 + sum |b|^(2k)``: the largest singular value s of each weight stays near 1.

    Intended for continual learning, where large weights make later tasks hard to learn. Weight decay would take all
    singular values to 0. Add it to a loss: ``loss + weight * penalty(self.net)``.

    Weights with more than two dimensions, such as those of convolutions, are taken as ``[out, rest]``, which bounds the
    layer's own value only roughly. The scale of a normalization is a diagonal matrix. Singular values are exact, which
    is slow for large layers.

    Args:
        power: exponent k. Larger values penalize large singular values more strongly.

    Shapes:
        a network; penalty: a scalar.

    Raises:
        ValueError: if ``power`` is below 1.
    """

    def __init__(self, power: int = 1) -> None:
        super().__init__()
        check_counts(power=power)
        self.power = power

    def forward(self, network: nn.Module) -> Tensor:
        return torch.stack([self._of(name, weight) for name, weight in network.named_parameters()]).sum()

    def _of(self, name: str, weight: Tensor) -> Tensor:
        weight = weight.float() if weight.dtype in (torch.float16, torch.bfloat16) else weight
        if weight.ndim > 1:
            return (torch.linalg.matrix_norm(weight.flatten(1), 2) ** self.power - 1) ** 2
        if name.rpartition(".")[2] == "weight":
            return (weight.abs().max() ** self.power - 1) ** 2
        return weight.square().sum() ** self.power
