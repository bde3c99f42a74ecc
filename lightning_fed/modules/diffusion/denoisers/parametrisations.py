"""Parametrisations of a denoiser: how a network is shown a noisy image, told its noise level, and what it predicts.

Everywhere in this package a noisy image is ``x = image + sigma noise`` and an estimate is one of the clean image. A
network may know other scales and another clock. All of them are linear, so one estimate becomes another exactly::

    image = c_skip x + c_out prediction,    prediction = network(c_in x, time)

============== ============================ ================================== ====================================
name           the network sees             predicts                           is told
============== ============================ ================================== ====================================
"edm"          x with variance 1            a mix that has variance 1          ``log(sigma) / 4``
"consistency"  the same                     the same                           ``250 log(sigma)``
"trigflow"     the same                     the same, negative                 ``t = arctan(sigma / sigma_data)``
"flow"         ``(1 - t) image + t noise``  the velocity ``noise - image``     ``1000 t``, ``t = sigma / (1 + sigma)``
"epsilon"      x of variance-1 data         the noise                          the step of DDPM's schedule
"v_prediction" the same                     ``(noise - sigma image) c_in``     the same
"sample"       the same                     the image                          the same
============== ============================ ================================== ====================================

Shapes: any, if they broadcast. Noise levels are standard deviations.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import Literal, NamedTuple, get_args

import torch
from torch import Tensor

Parametrisation = Literal["edm", "consistency", "trigflow", "flow", "epsilon", "v_prediction", "sample"]
NAMES: tuple[Parametrisation, ...] = get_args(Parametrisation)
# Which are told a step of DDPM's schedule, and see images that keep their variance when noise is added.
DDPM: tuple[Parametrisation, ...] = ("epsilon", "v_prediction", "sample")


class Betas(NamedTuple):
    """How much noise each of DDPM's 1,000 steps adds, its variance beta; the default is that of Ho et al. 2020.

    Latent diffusion has ``("scaled_linear", 0.00085, 0.012)``: the roots of beta are equally spaced.
    """

    kind: Literal["linear", "scaled_linear"] = "linear"
    start: float = 0.0001
    end: float = 0.02

    @property
    def values(self) -> Tensor:
        """The beta of each step, float64 ``[1000]``."""
        power = 1 if self.kind == "linear" else 2
        root = torch.linspace(
            self.start ** (1 / power), self.end ** (1 / power), 1000, dtype=torch.float64, device="cpu"
        )
        return root**power

    def sigmas(self) -> Tensor:
        """The noise level after each step, rising, float64 ``[1000]``."""
        return _sigmas_of(self.values)


class BetaTable(NamedTuple):
    """Any other DDPM schedule, given by the beta of each step."""

    kind: Literal["table"]
    entries: tuple[float, ...]

    @property
    def values(self) -> Tensor:
        """The beta of each step, float64 ``[steps]``."""
        return torch.tensor(self.entries, dtype=torch.float64, device="cpu")

    def sigmas(self) -> Tensor:
        """The noise level after each step, rising, float64 ``[steps]``."""
        return _sigmas_of(self.values)

    def __repr__(self) -> str:
        return f"({len(self.entries)} betas from {self.entries[0]:.6g} to {self.entries[-1]:.6g})"


def _sigmas_of(betas: Tensor) -> Tensor:
    alpha_bar = betas.neg().log1p().cumsum(0).exp()
    return ((1 - alpha_bar) / alpha_bar).sqrt()


BetaSchedule = Betas | BetaTable
BETAS = Betas()


class Scalings(NamedTuple):
    """The factors of a noise level, each of its shape."""

    c_skip: Tensor
    c_out: Tensor
    c_in: Tensor


def scalings(name: Parametrisation, sigma: Tensor, sigma_data: float, sigma_min: float = 0.0) -> Scalings:
    """c_skip, c_out and c_in of noise levels.

    Args:
        name: of the parametrisation.
        sigma: noise levels.
        sigma_data: standard deviation of the data, for those that know it.
        sigma_min: where the estimate is x itself, exactly (consistency models, Song et al. 2023, eq. 5).
    """
    return SCALINGS[name](sigma, sigma - sigma_min, sigma_data)


def _edm(sigma: Tensor, offset: Tensor, sigma_data: float) -> Scalings:
    """Karras et al. 2022, table 1."""
    c_in = (sigma**2 + sigma_data**2).rsqrt()
    # Divided by sigma_data^2, so that it is 1 to the bit at the boundary.
    return Scalings(1 / (1 + (offset / sigma_data) ** 2), offset * sigma_data * c_in, c_in)


def _trigflow(sigma: Tensor, offset: Tensor, sigma_data: float) -> Scalings:
    """Lu, Song 2024, arXiv 2410.11081, eq. 4: ``image = cos(t) x_t - sin(t) sigma_data F(x_t / sigma_data, t)``."""
    c_skip, c_out, c_in = _edm(sigma, offset, sigma_data)
    return Scalings(c_skip, -c_out, c_in)


def _flow(sigma: Tensor, offset: Tensor, sigma_data: float) -> Scalings:
    """Rectified flow (Liu et al. 2022, arXiv 2209.03003): ``image = x_t - t v``."""
    c_in = 1 / (1 + sigma)
    return Scalings(1 / (1 + offset), -offset * c_in, c_in)


def _epsilon(sigma: Tensor, offset: Tensor, sigma_data: float) -> Scalings:
    """Ho et al. 2020, arXiv 2006.11239."""
    return Scalings(torch.ones_like(sigma), -offset, (1 + sigma**2).rsqrt())


def _v_prediction(sigma: Tensor, offset: Tensor, sigma_data: float) -> Scalings:
    """Salimans, Ho 2022, arXiv 2202.00512: TrigFlow of data with variance 1, but for the time."""
    return _trigflow(sigma, offset, 1.0)


def _sample(sigma: Tensor, offset: Tensor, sigma_data: float) -> Scalings:
    return Scalings(torch.zeros_like(sigma), torch.ones_like(sigma), (1 + sigma**2).rsqrt())


SCALINGS: dict[Parametrisation, Callable[[Tensor, Tensor, float], Scalings]] = {
    "edm": _edm,
    "consistency": _edm,
    "trigflow": _trigflow,
    "flow": _flow,
    "epsilon": _epsilon,
    "v_prediction": _v_prediction,
    "sample": _sample,
}


def time_of(name: Parametrisation, sigma: Tensor, sigma_data: float, betas: BetaSchedule) -> Tensor:
    """What a network is told of noise levels, of their shape and type."""
    match name:
        case "edm":
            return sigma.log() / 4
        case "consistency":
            return 250 * sigma.log()
        case "trigflow":
            return (sigma / sigma_data).atan()
        case "flow":
            return 1000 * sigma / (1 + sigma)
        case _:
            return ddpm_step(sigma, betas)


@cache
def _levels_of(betas: BetaSchedule, device: torch.device, dtype: torch.dtype) -> Tensor:
    """Logarithms of a schedule's noise levels, which every evaluation of a network needs."""
    with torch.inference_mode(False):
        return betas.sigmas().log().to(device, dtype)


def ddpm_step(sigma: Tensor, betas: BetaSchedule = BETAS) -> Tensor:
    """The step of DDPM's schedule with this noise level, from 0; between two of them by the logarithm."""
    levels = _levels_of(betas, sigma.device, sigma.dtype)
    log = sigma.log().clamp(levels[0], levels[-1])
    upper = torch.searchsorted(levels, log.contiguous()).clamp(min=1)
    return upper - (levels[upper] - log) / (levels[upper] - levels[upper - 1])
