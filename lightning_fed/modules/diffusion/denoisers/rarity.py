"""Which images a diffusion model takes for rare ones.

Shapes: B = samples, C, H, W = channels, height and width of an image.
"""

from __future__ import annotations

import torch
from torch import Tensor

from lightning_fed.checks import check_counts, check_kinds, check_numbers
from lightning_fed.modules.diffusion.denoisers.conditions import Condition
from lightning_fed.modules.diffusion.denoisers.denoiser import EDMDenoiser
from lightning_fed.second_pass import restored_modes


@torch.no_grad()
def rarity(
    denoiser: EDMDenoiser, images: Tensor, sigma: float, condition: Condition | None = None, draws: int = 5
) -> Tensor:
    """The minority score (Um et al., "Don't Play Favorites"): reconstruction error after noising and denoising.

    ``mean (x - D(x + sigma z; sigma))^2`` over pixels and draws of z, from the default generator. The authors measure
    the distance by LPIPS instead.

    Args:
        denoiser: the denoiser D of a diffusion model, such as ``module.generator``.
        images: the images x, ``[B, C, H, W]``.
        sigma: a noise level that hides details, but not the whole image.
        condition: class labels or text embeddings of the images.
        draws: number of noise draws, each costing one network evaluation; 5 in the authors' code.

    Returns:
        ``[B]``, larger for rarer images.

    Raises:
        ValueError: if an argument is out of range.
    """
    check_kinds(EDMDenoiser, denoiser=denoiser)
    check_numbers("(0, inf)", sigma=sigma)
    check_counts(draws=draws)
    with restored_modes(denoiser):
        denoiser.eval()
        errors = (denoiser(images + sigma * torch.randn_like(images), sigma, condition) - images for _ in range(draws))
        return torch.stack([error.square().flatten(1).mean(dim=1) for error in errors]).mean(dim=0)
