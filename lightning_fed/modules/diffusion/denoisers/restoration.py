"""Images from incomplete or blurred measurements, with a diffusion model for what is missing.

Shapes: B = samples, C, H, W = channels, height and width of an image.
"""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import Tensor

from lightning_fed.checks import check_counts, check_kinds, check_numbers
from lightning_fed.modules.diffusion.denoisers.conditions import Condition
from lightning_fed.modules.diffusion.denoisers.denoiser import EDMDenoiser
from lightning_fed.modules.diffusion.denoisers.parametrisations import BETAS
from lightning_fed.modules.diffusion.denoisers.sampling import ddpm_sigmas
from lightning_fed.second_pass import restored_modes


def restore(
    denoiser: EDMDenoiser,
    measured: Tensor,
    measure: Callable[[Tensor], Tensor],
    start: Tensor,
    condition: Condition | None = None,
    steps: int = 1000,
    weight: float = 0.25,
    lr: float = 0.1,
) -> Tensor:
    """RED-diff (Mardani et al. 2023, arXiv 2305.04391, algorithm 1): reconstruct images from measurements.

    From large noise levels sigma to small ones, with new noise z at each, Adam takes a gradient step on::

        mean (measured - measure(x))^2 / 2 + weight sigma mean x (e - z),    e = (x + sigma z - D(x + sigma z)) / sigma

    with e as a constant: no gradient goes through the network. Noise comes from the default generator.

    Args:
        denoiser: the denoiser D of a diffusion model, such as ``module.generator``.
        measured: the measurements, in the shape that ``measure`` returns; real or complex.
        measure: differentiable function from images to measurements, such as ``lambda x: x * mask`` for missing pixels.
        start: initial images ``[B, C, H, W]``, such as the measurement, scaled up, or grey where it is missing.
        condition: class labels or text embeddings of the images.
        steps: number of network evaluations, at most 1,000, on DDPM's schedule.
        weight: weight of the diffusion prior relative to the measurement error.
        lr: learning rate of Adam, in units of pixels.

    Raises:
        ValueError: if an argument is out of range, or ``measure(start)`` and ``measured`` differ in shape.
    """
    check_kinds(EDMDenoiser, denoiser=denoiser)
    check_counts(steps=steps)
    check_numbers("[0, inf)", weight=weight, lr=lr)
    with restored_modes(denoiser), torch.inference_mode(False):
        x, measured = start.detach().clone().requires_grad_(), measured.clone()
        optimizer = torch.optim.Adam([x], lr=lr, betas=(0.9, 0.99))
        denoiser.eval()
        for sigma in ddpm_sigmas(BETAS, steps)[:-1]:
            level = min(max(sigma, denoiser.sigma_min), denoiser.sigma_max)
            z = torch.randn_like(x)
            with torch.no_grad():
                noisy = x + level * z
                e = (noisy - denoiser(noisy, level, condition)) / level
            with torch.enable_grad():
                loss = squared_error(measure(x), measured) / 2 + weight * level * (x * (e - z)).mean()
            (x.grad,) = torch.autograd.grad(loss, x)
            optimizer.step()
    return x.detach()


def squared_error(found: Tensor, measured: Tensor) -> Tensor:
    """Its mean over all numbers, of which a complex one has two.

    Raises:
        ValueError: if shapes or kinds differ.
    """
    if found.shape != measured.shape or found.is_complex() != measured.is_complex():
        raise ValueError(
            f"measured is {measured.dtype} of shape {list(measured.shape)}, but measure(images) gives {found.dtype} "
            f"of shape {list(found.shape)}: they must match."
        )
    difference = found - measured
    return (torch.view_as_real(difference) if difference.is_complex() else difference).square().mean()
