"""The Fourier time embedding of improved consistency training (Song and Dhariwal 2024, arXiv 2310.14189).

diffusers' ``time_embedding_type="fourier"`` has a fixed scale of 16, and also divides the output by the time.
"""

from __future__ import annotations

import torch
from torch import Tensor, nn

from lightning_fed.checks import check_numbers
from lightning_fed.modules.diffusion.denoisers.conditions import network_config

FOURIER_KEY = "_fourier_scale"


class FourierFeatures(nn.Module):
    """Sines and cosines of ``2 pi f time``, ``[B]`` to ``[B, channels]``, with fixed ``f ~ N(0, scale^2)``."""

    frequencies: Tensor

    def __init__(self, channels: int, scale: float) -> None:
        super().__init__()
        self.channels = channels
        source = torch.Generator().manual_seed(0)  # all ranks and sites need the same frequencies
        self.register_buffer("frequencies", scale * torch.randn((channels + 1) // 2, generator=source, device="cpu"))

    def forward(self, time: Tensor) -> Tensor:
        angles = 2 * torch.pi * time[:, None] * self.frequencies.float()
        return torch.cat([angles.sin(), angles.cos()], dim=1)[:, : self.channels]


def add_fourier_features(network: nn.Module) -> None:
    """Replace the positional time embedding of a U-Net whose configuration has a Fourier scale."""
    from diffusers.models.embeddings import Timesteps

    if (scale := network_config(network).get(FOURIER_KEY)) is None:
        return
    check_numbers("(0, inf)", _fourier_scale=scale)
    positional = getattr(network, "time_proj", None)
    if not isinstance(positional, Timesteps):
        raise ValueError(
            f"{FOURIER_KEY}={scale} replaces the positional time embedding of a U-Net, which this "
            f"{type(network).__name__} does not have. Remove it, or use a U-Net with the default time_embedding_type."
        )
    network.time_proj = FourierFeatures(positional.num_channels, scale)
