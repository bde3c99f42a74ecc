"""Flux on images: its transformer reads tokens, squares of 2 x 2 numbers of each channel, and where they are.

Shapes: B = samples, C, H, W = channels, height and width of a latent image, T = tokens of a text.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.functional import pixel_shuffle, pixel_unshuffle

FLUX = "FluxTransformer2DModel"
SIDE = 2  # of a square
GUIDANCE = 3.5  # the default of its pipeline, which FLUX.1-dev is told as a number


def flux_on_images(
    network: nn.Module, images: Tensor, timestep: Tensor, encoder_hidden_states: Tensor, pooled_projections: Tensor
) -> Tensor:
    """The velocity ``[B, C, H, W]``.

    Args:
        network: of diffusers, with ``in_channels = 4 C``.
        images: noisy, ``[B, C, H, W]``.
        timestep: ``1000 t``, ``[B]``.
        encoder_hidden_states: ``[B, T, E]``.
        pooled_projections: ``[B, E]``.
    """
    squares = pixel_unshuffle(images, SIDE)
    rows, columns = (torch.arange(size, device=images.device) for size in squares.shape[2:])
    config: Any = network.config
    tokens = network(
        hidden_states=squares.flatten(2).transpose(1, 2),
        timestep=timestep / 1000,
        guidance=torch.full_like(timestep, GUIDANCE) if config["guidance_embeds"] else None,
        encoder_hidden_states=encoder_hidden_states,
        pooled_projections=pooled_projections,
        img_ids=torch.cartesian_prod(rows.new_zeros(1), rows, columns).to(images.dtype),
        txt_ids=images.new_zeros(encoder_hidden_states.shape[1], 3),
    )[0]
    return images_of(tokens, images.shape)


def images_of(tokens: Tensor, shape: torch.Size) -> Tensor:
    """Images of the shape ``[B, C, H, W]``, from as many numbers in the order of tokens."""
    num, _, height, width = shape
    return pixel_shuffle(tokens.reshape(num, height // SIDE, width // SIDE, -1).permute(0, 3, 1, 2), SIDE).contiguous()
