"""From noise to images with a denoiser: solvers of the probability flow, and consistency models' steps.

Shapes: B = samples, C, H, W = channels, height and width of an image.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import pairwise
from typing import Any

import numpy as np
import torch
from torch import Tensor

from lightning_fed.modules.diffusion.denoisers.conditions import Condition, network_config
from lightning_fed.modules.diffusion.denoisers.denoiser import SHIFT_KEY, SPACINGS, EDMDenoiser, like_images
from lightning_fed.modules.diffusion.denoisers.flux import SIDE, images_of
from lightning_fed.modules.diffusion.denoisers.gaussian_start import GaussianStart
from lightning_fed.modules.diffusion.denoisers.noise import karras_sigmas
from lightning_fed.modules.diffusion.denoisers.parametrisations import DDPM, BetaSchedule

# The noise level of a rectified flow at time 1 is infinite; with this one numbers of 32 bits are those at time 1.
INFINITE = 1e9


def check_steps(steps: int) -> None:
    """Raise a ValueError if a sampler is to take no step."""
    if steps < 1:
        raise ValueError(f"steps={steps} of a sampler must be at least 1.")


def sampling_sigmas(denoiser: EDMDenoiser, steps: int) -> list[float]:
    """The decreasing noise levels ``sigma_max .. sigma_min, 0`` of a solver with so many steps, ``[steps + 1]``.

    Raises:
        ValueError: if ``steps`` is below 1.
    """
    check_steps(steps)
    positions = torch.linspace(1, 0, steps, dtype=torch.float64)
    return [*karras_sigmas(positions, denoiser.sigma_min, denoiser.sigma_max).tolist(), 0.0]


def flow_sigmas(denoiser: EDMDenoiser, steps: int, shape: Sequence[int]) -> list[float]:
    """The same of a rectified flow, ``sigma = t / (1 - t)``, as diffusers has them for images of a shape.

    Times t are evenly spaced from 1 on. A shift multiplies sigma; a dynamic one grows with the image's tokens.
    """
    import diffusers

    config = network_config(denoiser.network)
    shifts = config.get(SHIFT_KEY, {})
    shift = shifts.get("shift", 1.0)
    last = shift / (999 + shift)  # 0.001, which diffusers shifts twice
    if shifts.get("use_dynamic_shifting"):
        tokens = math.prod(shape[-2:]) / (SIDE if denoiser.is_flux else config.get("patch_size", 1)) ** 2
        share = (tokens - shifts["base_image_seq_len"]) / (shifts["max_image_seq_len"] - shifts["base_image_seq_len"])
        shift, last = math.exp((1 - share) * shifts["base_shift"] + share * shifts["max_shift"]), 0.001
    times = torch.linspace(1, 1 / steps if denoiser.is_flux else last, steps, dtype=torch.float64)
    if steps > 1 and shifts.keys() & SPACINGS.keys():
        schedulers: Any = diffusers
        scheduler = schedulers.FlowMatchEulerDiscreteScheduler(**shifts)
        scheduler.set_timesteps(sigmas=times.tolist(), mu=math.log(shift))
        times, shift = scheduler.sigmas[:-1].double().clamp(max=1), 1.0
    return [*(shift * times / (1 - times)).clamp(max=INFINITE).tolist(), 0.0]


def ddpm_sigmas(betas: BetaSchedule, steps: int) -> list[float]:
    """The same of DDPM's schedule: equally many of its steps at a time, from the last ("linspace" in diffusers).

    Raises:
        ValueError: if the schedule has fewer steps.
    """
    sigmas = betas.sigmas()
    if steps > len(sigmas):
        raise ValueError(
            f"steps={steps} exceeds the length of the network's training schedule. Use at most {len(sigmas):,} steps."
        )
    rising = np.linspace(0, len(sigmas) - 1, steps + 1).round().astype(int)
    return [*sigmas[rising[:0:-1].copy()].tolist(), 0.0]


def initial_noise_level(denoiser: EDMDenoiser) -> float:
    """The deviation of what sampling starts from.

    ``sigma_max``; but ``sqrt(sigma_max^2 + 1)`` for the parametrisations of EDM and DDPM, as diffusers' schedulers for
    them have it.
    """
    if denoiser.parametrisation in ("edm", *DDPM):
        return (denoiser.sigma_max**2 + 1) ** 0.5
    return denoiser.sigma_max


def generator_start(denoiser: EDMDenoiser) -> tuple[float, float]:
    """The noise level at which a generator of one step or a few begins, and the deviation of what it is given there.

    They are ``sigma_max`` and :func:`initial_noise_level`; but a rectified flow begins at its time 1, unless it is a
    consistency model, which knows no larger level than ``sigma_max``.
    """
    if denoiser.parametrisation == "flow" and not denoiser.boundary:
        return INFINITE, INFINITE
    return denoiser.sigma_max, initial_noise_level(denoiser)


def euler(
    denoiser: EDMDenoiser, noise: Tensor, condition: Condition | None, steps: int, start: GaussianStart | None = None
) -> Tensor:
    """Euler's method on the probability flow ``dx / dsigma = (x - D(x; sigma)) / sigma``, one evaluation a step.

    With one step it is ``D`` itself, at ``sigma_max``. For a DDPM this is DDIM.
    """
    return _solve(denoiser, *euler_start(denoiser, noise, steps), condition, start, second_order=False)


def euler_start(denoiser: EDMDenoiser, noise: Tensor, steps: int) -> tuple[Tensor, Sequence[float]]:
    """What Euler's method begins with, and its noise levels, decreasing to 0, ``[steps + 1]``.

    A rectified flow begins at its time 1, and a DDPM at the last of its own steps.
    """
    check_steps(steps)
    if denoiser.parametrisation == "flow":
        sigmas = flow_sigmas(denoiser, steps, noise.shape)
        return sigmas[0] * noise, sigmas
    if denoiser.parametrisation in DDPM:
        sigmas = ddpm_sigmas(denoiser.betas, steps)
        return (sigmas[0] ** 2 + 1) ** 0.5 * noise, sigmas
    return initial_noise_level(denoiser) * noise, sampling_sigmas(denoiser, steps)


def heun(
    denoiser: EDMDenoiser, noise: Tensor, condition: Condition | None, steps: int, start: GaussianStart | None = None
) -> Tensor:
    """Heun's method on the probability flow (Karras et al. 2022, algorithm 1), ``2 steps - 1`` evaluations."""
    sigmas = sampling_sigmas(denoiser, steps)
    return _solve(denoiser, initial_noise_level(denoiser) * noise, sigmas, condition, start, second_order=True)


def _solve(
    denoiser: EDMDenoiser,
    x: Tensor,
    sigmas: Sequence[float],
    condition: Condition | None,
    start: GaussianStart | None,
    second_order: bool,
) -> Tensor:
    if start is not None:
        x, sigmas = start(x, sigmas)
    for sigma, following in pairwise(sigmas):
        x = flow_step(denoiser, x, sigma, following, condition, second_order and following > 0)
    return x


def flow_step(
    denoiser: EDMDenoiser,
    x: Tensor,
    sigma: Tensor | float,
    following: Tensor | float,
    condition: Condition | None = None,
    second_order: bool = True,
) -> Tensor:
    """One step of the probability flow from noise level sigma to the following one.

    Args:
        denoiser: D.
        x: ``[B, C, H, W]`` at sigma.
        sigma: a number, or ``[B]``.
        following: a smaller noise level, of the same form; not 0 with ``second_order``.
        condition: class labels or text embeddings of the images, or None.
        second_order: Heun's correction.
    """
    level, smaller = (_like(value, x) for value in (sigma, following))
    estimate = denoiser(x, sigma, condition)
    euler_point = euler_step(x, estimate, level, smaller)
    if not second_order:
        return euler_point
    slope = (x - estimate) / level
    slope_there = (euler_point - denoiser(euler_point, following, condition)) / smaller
    return x + (smaller - level) * (slope + slope_there) / 2


def euler_step(x: Tensor, estimate: Tensor, level: Tensor | float, smaller: Tensor | float) -> Tensor:
    """From x at a noise level to a smaller one, straight towards the estimated image."""
    # Not x + (smaller - level) slope, of which little is left where the level is large.
    return estimate + smaller / level * (x - estimate)


def consistency_steps(
    denoiser: EDMDenoiser,
    noise: Tensor,
    condition: Condition | None = None,
    sigmas: Sequence[float] = (),
    source: torch.Generator | None = None,
) -> Tensor:
    """Multistep sampling of a consistency model (Song et al. 2023, algorithm 1), from :func:`generator_start`.

    ``x <- D(sigma_max z; sigma_max)``, then at each further level
    ``x <- D(x + sqrt(sigma^2 - sigma_min^2) z; sigma)``.

    Args:
        denoiser: D.
        noise: the first z, ``[B, C, H, W]``.
        condition: class labels or text embeddings of the images, or None.
        sigmas: the further noise levels, decreasing.
        source: of their noise, on the CPU; None for the default generator.
    """
    first, deviation = generator_start(denoiser)
    x = denoiser(deviation * noise, first, condition)
    for sigma in sigmas:
        z = torch.randn(noise.shape, generator=source).to(noise)
        if denoiser.is_flux:  # whose pipeline draws it for tokens
            z = images_of(z, z.shape)
        x = denoiser(renoised(denoiser, x, sigma, z), sigma, condition)
    return x


def renoised(denoiser: EDMDenoiser, images: Tensor, sigma: float, z: Tensor) -> Tensor:
    """What a further step starts from: images with noise of sigma, of which a consistency model's hold sigma_min."""
    held = denoiser.sigma_min if denoiser.boundary else 0.0
    return images + (sigma**2 - held**2) ** 0.5 * z


def _like(sigma: Tensor | float, x: Tensor) -> Tensor:
    level = torch.as_tensor(sigma, dtype=x.dtype, device=x.device)
    return like_images(level, x) if level.ndim else level
