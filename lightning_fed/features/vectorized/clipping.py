"""Gradient clipping for a vectorized group."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from lightning_fed.sharpness import beside


def clip_each(gradients: Sequence[Tensor], limit: Any, *, by_value: bool) -> None:
    """Clip every client's part of gradients ``[M, ...]`` in place, as Lightning clips a single model's."""
    if by_value:
        for gradient in gradients:
            gradient.clamp_(-limit, limit)
    elif gradients:
        norms = torch.stack([torch.linalg.vector_norm(each.unsqueeze(-1).flatten(1), dim=1) for each in gradients])
        factors = (limit / (torch.linalg.vector_norm(norms, dim=0) + 1e-6)).clamp(max=1.0)
        for gradient in gradients:
            gradient.mul_(beside(factors, gradient))
