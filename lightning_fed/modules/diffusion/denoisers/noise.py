"""Noise levels: how they are drawn, how they are spaced, and how much an error at each of them counts.

Shapes: B = samples. All noise levels are standard deviations ("sigma"), never variances.
"""

from __future__ import annotations

from abc import abstractmethod
from dataclasses import dataclass

import torch
from torch import Tensor

from lightning_fed.checks import check_counts, check_numbers
from lightning_fed.modules.diffusion.denoisers.parametrisations import Parametrisation, scalings
from lightning_fed.modules.diffusion.named import Named

RHO = 7.0  # of the spacing, Karras et al. 2022, section 3


def karras_sigmas(position: Tensor, sigma_min: float, sigma_max: float, rho: float = RHO) -> Tensor:
    """``(sigma_min^(1/rho) + position (sigma_max^(1/rho) - sigma_min^(1/rho)))^rho`` (Karras et al. 2022, eq. 5).

    Args:
        position: in [0, 1], from the smallest to the largest noise level, any shape.
        sigma_min: at position 0.
        sigma_max: at position 1.
        rho: 7 is EDM's; larger puts more levels near ``sigma_min``.
    """
    low, high = sigma_min ** (1 / rho), sigma_max ** (1 / rho)
    return (low + position * (high - low)) ** rho


def karras_positions(sigma: Tensor, sigma_min: float, sigma_max: float, rho: float = RHO) -> Tensor:
    """The inverse of :func:`karras_sigmas`: how far along the spacing each noise level is, in [0, 1]."""
    low, high = sigma_min ** (1 / rho), sigma_max ** (1 / rho)
    return (sigma ** (1 / rho) - low) / (high - low)


def heavy_tailed(noise: Tensor, dimensions: int, source: torch.Generator | None = None) -> Tensor:
    """The noise of PFGM++ (Xu et al. 2023, arXiv 2302.04265): data in so many dimensions more, seen from their own.

    For N numbers the authors draw a length ``sqrt(D B / (1 - B))`` with ``B ~ Beta(N / 2, D / 2)``. It is that of
    Student's t with D degrees of freedom: normal noise, divided by the root of a mean of D squares.

    Args:
        noise: standard normal, ``[B, ...]``.
        dimensions: D; many make the noise normal again.
        source: of the squares, on the CPU; None for the default generator.
    """
    device = noise.device if source is None else None
    squares = torch.randn(len(noise), dimensions, generator=source, device=device).square().mean(dim=1)
    return noise / squares.sqrt().to(noise).view(-1, *[1] * (noise.ndim - 1))


class NoiseDistribution(Named):
    """How noise levels are drawn for training."""

    @abstractmethod
    def sample(self, size: int, sigma_min: float, sigma_max: float, device: torch.device) -> Tensor:
        """float32 ``[size]`` on the device, drawn with its generator; a federation seeds it for each client."""


@dataclass(frozen=True)
class LogNormal(NoiseDistribution):
    """``log sigma ~ N(mean, std^2)``; EDM trains with (-1.2, 1.2) (Karras et al. 2022, table 1). It has no bounds.

    The time ``sigma / (1 + sigma)`` of a rectified flow is then logit-normal (Esser et al. 2024, arXiv 2403.03206).

    Args:
        mean: mean of ``log sigma``.
        std: standard deviation of ``log sigma``.
    """

    name = "lognormal"
    mean: float = -1.2
    std: float = 1.2

    def __post_init__(self) -> None:
        check_numbers(mean=self.mean)
        check_numbers("(0, inf)", std=self.std)

    def sample(self, size: int, sigma_min: float, sigma_max: float, device: torch.device) -> Tensor:
        return (torch.randn(size, device=device) * self.std + self.mean).exp()


@dataclass(frozen=True)
class KarrasUniform(NoiseDistribution):
    """Uniform among ``steps`` levels of EDM's spacing, without the ends (DMD2 and f-distill: 0.2 % to 99.8 %).

    Args:
        low: smallest position on the spacing, in [0, 1].
        high: largest position.
        steps: number of noise levels from ``sigma_min`` to ``sigma_max``; 1,000 in the papers.
    """

    name = "karras"
    low: float = 0.002
    high: float = 0.998
    steps: int = 1000

    def __post_init__(self) -> None:
        check_numbers(low=self.low, high=self.high)
        check_counts(2, steps=self.steps)
        if not 0 <= self.low < self.high <= 1:
            raise ValueError(
                f"low={self.low}, high={self.high} of Karras noise levels: it must be 0 <= low < high <= 1."
            )

    def sample(self, size: int, sigma_min: float, sigma_max: float, device: torch.device) -> Tensor:
        first, last = round(self.low * (self.steps - 1)), round(self.high * (self.steps - 1))
        index = torch.randint(first, last + 1, (size,), device=device)
        return karras_sigmas(index / (self.steps - 1), sigma_min, sigma_max)


class Weighting(Named):
    """The weight of the denoiser's squared error at each noise level."""

    @abstractmethod
    def __call__(self, sigma: Tensor, sigma_data: float, parametrisation: Parametrisation) -> Tensor:
        """Weights, of sigma's shape."""


@dataclass(frozen=True)
class EDMWeighting(Weighting):
    """``1 / c_out^2``: weights the network's prediction error equally at all levels (Karras et al. 2022, eq. 8).

    With ``parametrisation="flow"`` this is the loss of flow matching, with ``"epsilon"`` that of DDPM.
    """

    name = "edm"

    def __call__(self, sigma: Tensor, sigma_data: float, parametrisation: Parametrisation) -> Tensor:
        return scalings(parametrisation, sigma, sigma_data).c_out ** -2


@dataclass(frozen=True)
class UniformWeighting(Weighting):
    """A constant weight of 1 on the squared error of the image."""

    name = "uniform"

    def __call__(self, sigma: Tensor, sigma_data: float, parametrisation: Parametrisation) -> Tensor:
        return torch.ones_like(sigma)


@dataclass(frozen=True)
class ScoreWeighting(Weighting):
    """``1 / sigma^2``: the error of the noise, and of the score up to a second factor of sigma."""

    name = "score"

    def __call__(self, sigma: Tensor, sigma_data: float, parametrisation: Parametrisation) -> Tensor:
        return sigma**-2
