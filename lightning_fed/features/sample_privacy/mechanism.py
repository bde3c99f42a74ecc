"""The Gaussian mechanism of DP-SGD, with the arithmetic of Opacus's ``DPOptimizer``.

Shapes: B = samples.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor
from torch.linalg import vector_norm


class ClippedSum:
    """A sum of per-sample gradients, each clipped to the norm ``clip``, in at least float32.

    Attributes:
        totals: one for each parameter.
        has_nonfinite: a gradient was not finite. It counts as zero, since NaN would reveal its sample.
    """

    def __init__(self, parameters: Sequence[Tensor], clip: float) -> None:
        self.totals = [p.new_zeros(p.shape, dtype=torch.promote_types(p.dtype, torch.float32)) for p in parameters]
        self.clip, self.has_nonfinite = clip, parameters[0].new_zeros((), dtype=torch.bool)

    def add(self, gradients: Sequence[Tensor]) -> Tensor:
        """Add gradients, ``[B, ...]`` for each parameter, and return their norms ``[B]`` before clipping."""
        rows = [each.reshape(len(each), -1).to(total.dtype) for each, total in zip(gradients, self.totals)]
        norms_B: Tensor = vector_norm(torch.stack([vector_norm(each, dim=1) for each in rows]), dim=0)
        is_finite_B = norms_B.isfinite()
        factors_B = (self.clip / (norms_B + 1e-6)).clamp(max=1.0).where(is_finite_B, 0.0)
        self.has_nonfinite |= ~is_finite_B.all()
        is_clean = norms_B.is_cpu and not self.has_nonfinite  # asking a GPU would make the host wait
        for total, each in zip(self.totals, rows):
            total.view(-1).add_(factors_B.to(each.dtype) @ (each if is_clean else each.nan_to_num()))
        return norms_B

    def add_noise(self, noise_multiplier: float, generator: torch.Generator) -> None:
        """Add noise, drawn on the generator's device, to every parameter, also to unused ones."""
        std, device = noise_multiplier * self.clip, generator.device
        for total in self.totals:
            noise = torch.normal(0.0, std, total.shape, generator=generator, device=device, dtype=total.dtype)
            total.add_(noise.to(total.device))


class LossWithGradients(torch.autograd.Function):
    """A loss that has the given gradients, so that hooks and optimizers see no others.

    Its value is NaN: the true loss is not private, and some optimizers choose their step size from it.
    """

    @staticmethod
    def forward(ctx: Any, gradients: list[Tensor], *parameters: Tensor) -> Tensor:
        ctx.gradients = gradients
        return parameters[0].new_full((), torch.nan)

    @staticmethod
    def backward(ctx: Any, *_: Tensor) -> tuple[Tensor | None, ...]:
        return None, *vars(ctx).pop("gradients")
