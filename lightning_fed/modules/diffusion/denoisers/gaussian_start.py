"""The first steps of sampling in closed form: at large noise levels all data look like a normal distribution.

Shapes: B = samples, C, H, W = channels, height and width of an image, N = images, P = C H W.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from lightning_fed.checks import check_numbers


class GaussianStart:
    """Begins sampling at a smaller noise level (Wang, Vastola 2024, arXiv 2412.09726).

    With mean m of the data, and variances v_i along the directions u_i of their covariance, noise at the level s comes
    to the level ``sigma`` at::

        m + sum_i sqrt((sigma^2 + v_i) / (s^2 + v_i)) u_i <u_i, x - m>

    It supports only unconditional models, and decomposes the ``[P, P]`` covariance of the P elements of an image.

    Args:
        images: training images, float ``[N, C, H, W]``.
        sigma: largest noise level at which the network is evaluated. Smaller values save more steps, but make the
            Gaussian approximation less accurate: at 2, its score error on 8x8 digits is half a percent.

    Raises:
        ValueError: if ``sigma`` is not positive, or there are fewer than two images.
    """

    def __init__(self, images: Tensor, sigma: float = 2.0) -> None:
        check_numbers("(0, inf)", sigma=sigma)
        if images.ndim != 4 or len(images) < 2:
            raise ValueError(f"images are {list(images.shape)}, but must be [N, C, H, W] with N >= 2.")
        flat = images.flatten(1).double()
        self.sigma, self.mean = sigma, flat.mean(dim=0)
        self.variances, self.directions = torch.linalg.eigh(torch.cov(flat.T, correction=0))

    def __call__(self, x: Tensor, sigmas: Sequence[float]) -> tuple[Tensor, Sequence[float]]:
        """Go to the first level that is not above ``sigma``.

        Args:
            x: noise ``[B, C, H, W]`` at the first of the levels.
            sigmas: of a sampler, decreasing to 0.

        Returns:
            x there, and the levels from there on.

        Raises:
            ValueError: if the sampler has none between it and 0.
        """
        if not (spared := sum(level > self.sigma for level in sigmas)):
            return x, sigmas
        if not (level := sigmas[spared]):
            raise ValueError(
                f"start.sigma={self.sigma} is below all levels of {len(sigmas) - 1} steps: take more steps."
            )
        variances = self.variances.clamp(min=0)
        shrink = ((level**2 + variances) / (sigmas[0] ** 2 + variances)).sqrt()
        parts = (x.flatten(1).cpu().double() - self.mean) @ self.directions
        there = self.mean + (parts * shrink) @ self.directions.T
        return there.to(x).view_as(x), sigmas[spared:]
