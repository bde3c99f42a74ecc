"""Weights and activations of one bit: the sign, with an estimate in the place of its gradient, which is zero."""

from __future__ import annotations

import math

import torch
from torch import Tensor, nn

from lightning_fed.checks import check_flags, check_numbers


class Binarize(nn.Module):
    """``sign(x)``, +1 at 0; backward as if it were ``sign(x) |x|^(1/o)`` (ReSTE, Wu et al., ICCV 2023).

    o = 1 is the straight-through estimator: the gradient passes as it is where ``|x| <= clip``, and stops elsewhere. A
    larger o approximates the sign function more closely and makes training less stable, so the authors let it grow:
    call :meth:`progress` at the beginning of epochs.

    For activations put it between layers. For weights::

        torch.nn.utils.parametrize.register_parametrization(layer, "weight", Binarize(scale=True))

    Args:
        power: exponent o at the end of training. The authors use 3.
        clip: magnitude above which the gradient is zero. The authors use 1.5.
        flat: magnitude below which the gradient is ``flat^(1/o) / flat``, since that of the power has a pole at 0. The
            authors use 0.1. (For o > 1 it is o times as large there as next to it, as in their code.)
        scale: whether to multiply the signs by the detached mean of ``|x|``. Use this for weights.

    Raises:
        ValueError: if an argument is out of range.
    """

    def __init__(self, power: float = 3.0, clip: float = 1.5, flat: float = 0.1, scale: bool = False) -> None:
        super().__init__()
        check_numbers("[1, inf)", power=power)
        check_numbers("(0, inf)", clip=clip, flat=flat)
        check_flags(scale=scale)
        self.power, self.clip, self.flat, self.scale = power, clip, flat, scale
        self.o = power

    def progress(self, share: float) -> None:
        """Set the exponent o for this fraction of training. It rises from 1 to ``power``, slowly at first."""
        check_numbers("[0, 1]", share=share)
        self.o = 1 + (1 - math.cos(share * math.pi / 2)) * (self.power - 1)

    def forward(self, x: Tensor) -> Tensor:
        size = x.detach().abs()
        slope = size.clamp(min=self.flat) ** (1 / self.o - 1)
        slope = torch.where(size > self.flat, slope / self.o, slope) * (size <= self.clip)
        signs = torch.where(x.detach() >= 0, 1.0, -1.0).to(x)
        binary = signs + slope * (x - x.detach())
        return binary * size.mean() if self.scale else binary
