"""Samplers against the closed form for a Gaussian, whose denoiser is exact, and against diffusers' own loop."""

from __future__ import annotations

import math
from typing import Any

import diffusers
import numpy as np
import pytest
import torch
from small_denoisers import Zero, unet_config
from torch import Tensor, nn

from lightning_fed.modules.diffusion import DiffusionTraining, EDMDenoiser, FDistill, GaussianStart, load_denoiser
from lightning_fed.modules.diffusion.denoisers.noise import heavy_tailed
from lightning_fed.modules.diffusion.denoisers.sampling import (
    consistency_steps,
    ddpm_sigmas,
    euler,
    flow_step,
    heun,
    initial_noise_level,
    sampling_sigmas,
)
from lightning_fed.modules.diffusion.schedulers import scheduler_of

DEVIATION, LARGEST = 0.7, 10.0


def gaussian(**settings: Any) -> EDMDenoiser:
    """The exact denoiser of ``N(0, 0.7^2)``, with so small a sigma_min that the last step to 0 is exact."""
    levels = {"sigma_data": DEVIATION, "sigma_min": 1e-5, "sigma_max": LARGEST, "parametrisation": "consistency"}
    return EDMDenoiser(Zero(), **{**levels, **settings})


def noise(*shape: int) -> Tensor:
    return torch.randn(shape, generator=torch.Generator().manual_seed(0), dtype=torch.float64)


def error(solver: Any, steps: int) -> float:
    """Of ``x(0) = x(sigma_max) s / sqrt(sigma_max^2 + s^2)``, the end of the probability flow."""
    z = noise(4, 1, 2, 2)
    exact = LARGEST * z * DEVIATION / math.sqrt(LARGEST**2 + DEVIATION**2)
    return float((solver(gaussian(), z, None, steps) - exact).abs().max())


@pytest.mark.parametrize(("solver", "order", "bound"), [(euler, 1, 0.1), (heun, 2, 0.005)])
def test_order_of_convergence(solver: Any, order: int, bound: float) -> None:
    errors = np.array([error(solver, steps) for steps in (64, 128, 256)])
    np.testing.assert_allclose(np.log2(errors[:-1] / errors[1:]), order, atol=0.1)
    assert errors[0] < bound


def test_one_step_of_the_flow_between_any_two_levels() -> None:
    """Heun's step with a level for each sample, against its formula for ``dx / dsigma = sigma x / (sigma^2 + s^2)``."""
    x, sigma, following = noise(3, 1, 2, 2), np.array([5.0, 1.0, 0.1]), np.array([4.0, 0.5, 0.01])
    slope = sigma / (sigma**2 + DEVIATION**2)
    there = following / (following**2 + DEVIATION**2) * (1 + (following - sigma) * slope)
    expected = 1 + (following - sigma) * (slope + there) / 2
    levels = torch.from_numpy(sigma), torch.from_numpy(following)
    found = flow_step(gaussian(), x, *levels)
    np.testing.assert_allclose(found / x, expected.reshape(3, 1, 1, 1).repeat(2, 2).repeat(2, 3), rtol=1e-12)
    first_order = flow_step(gaussian(), x, *levels, second_order=False)
    np.testing.assert_allclose((first_order / x)[:, 0, 0, 0], 1 + (following - sigma) * slope, rtol=1e-12)


@pytest.mark.parametrize(("solver", "steps", "evaluations"), [(heun, 18, 35), (euler, 18, 18), (heun, 1, 1)])
def test_evaluations(solver: Any, steps: int, evaluations: int) -> None:
    denoiser = gaussian()
    solver(denoiser, noise(1, 1, 2, 2), None, steps)
    assert denoiser.network.evaluations == evaluations


@pytest.mark.parametrize("solver", [euler, heun])
def test_one_step_is_the_denoiser_itself(solver: Any) -> None:
    denoiser, z = gaussian(), noise(2, 1, 2, 2)
    torch.testing.assert_close(solver(denoiser, z, None, 1), denoiser(LARGEST * z, LARGEST), rtol=1e-12, atol=1e-12)


@pytest.mark.parametrize("parametrisation", ["consistency", "flow", "epsilon"])
def test_no_step_is_refused(parametrisation: Any) -> None:
    with pytest.raises(ValueError, match="steps=0 of a sampler must be at least 1"):
        euler(gaussian(parametrisation=parametrisation), noise(1, 1, 2, 2), None, 0)


def test_levels_and_the_initial_one_are_those_of_diffusers() -> None:
    denoiser, scheduler = EDMDenoiser(Zero()), diffusers.EDMEulerScheduler()
    scheduler.set_timesteps(7)
    np.testing.assert_allclose(sampling_sigmas(denoiser, 7), scheduler.sigmas, rtol=1e-6)
    assert sampling_sigmas(denoiser, 7)[-1] == 0
    assert initial_noise_level(denoiser) == scheduler.init_noise_sigma
    consistency = EDMDenoiser(Zero(), parametrisation="consistency")
    assert initial_noise_level(consistency) == diffusers.CMStochasticIterativeScheduler().init_noise_sigma
    with pytest.raises(ValueError, match="steps=0 of a sampler must be at least 1"):
        sampling_sigmas(denoiser, 0)


def test_steps_of_a_schedule_are_those_of_diffusers() -> None:
    denoiser = load_denoiser(unet_config(), parametrisation="epsilon")
    scheduler = scheduler_of(denoiser)
    for steps in [*range(1, 1000, 7), 48, 61, 1000]:
        scheduler.set_timesteps(steps)
        np.testing.assert_allclose(ddpm_sigmas(denoiser.betas, steps), scheduler.sigmas, rtol=1e-4, err_msg=str(steps))


def test_consistency_steps_against_the_algorithm() -> None:
    """With the exact denoiser as the model: each step shrinks, and adds the noise of the next level."""
    denoiser = gaussian(sigma_min=0.002, boundary=True)
    z = noise(2, 1, 2, 2)
    found = consistency_steps(denoiser, z, sigmas=(0.8, 0.2), source=torch.Generator().manual_seed(5))
    source = torch.Generator().manual_seed(5)
    later = [torch.randn(2, 1, 2, 2, generator=source).double() for _ in range(2)]

    def model(x: Tensor, sigma: float) -> Tensor:
        return x * DEVIATION**2 / ((sigma - 0.002) ** 2 + DEVIATION**2)

    x = model(LARGEST * z, LARGEST)
    for sigma, drawn in zip((0.8, 0.2), later):
        x = model(x + math.sqrt(sigma**2 - 0.002**2) * drawn, sigma)
    torch.testing.assert_close(found, x, rtol=1e-12, atol=0)


def test_classes_reach_the_network() -> None:
    torch.manual_seed(0)
    denoiser, z = load_denoiser(unet_config(num_class_embeds=3)), torch.randn(2, 1, 8, 8)
    with torch.no_grad():
        for draw in (lambda label: euler(denoiser, z, label, 2), lambda label: heun(denoiser, z, label, 2)):
            assert not torch.equal(draw(torch.tensor([0, 1])), draw(torch.tensor([0, 2])))
            assert torch.equal(draw(torch.tensor([0, 1]))[0], draw(torch.tensor([0, 2]))[0])


def test_the_start_of_a_normal_distribution_is_that_of_its_flow() -> None:
    sides = torch.tensor([[0.98**0.5, 0.0], [0.0, 0.08**0.5]]).double()
    images = (torch.tensor([0.2, -0.1]).double() + torch.cat([sides, -sides])).view(4, 2, 1, 1)
    x, sigmas = GaussianStart(images)(torch.tensor([60.0, -40.0]).double().view(1, 2, 1, 1), [80.0, 2.5, 2.0, 0.5, 0.0])
    assert x.flatten().tolist() == pytest.approx([1.783863, -1.102472], abs=1e-6) and sigmas == [2.0, 0.5, 0.0]


def test_a_start_in_closed_form_spares_evaluations() -> None:
    """Of data for which the denoiser is exact, so that the samples are the same."""
    flat = noise(400, 3)
    flat = (flat - flat.mean(dim=0)) @ torch.linalg.inv(torch.linalg.cholesky(torch.cov(flat.T, correction=0))).T
    module = DiffusionTraining(Zero(), sigma_data=0.5, sampling_steps=200)
    whole = module.sample(5, seed=1, shape=(3, 1, 1))
    network: Any = module.generator.network
    evaluations, network.evaluations = network.evaluations, 0
    module.start = GaussianStart(0.5 * flat.view(-1, 3, 1, 1))
    torch.testing.assert_close(module.sample(5, seed=1, shape=(3, 1, 1)), whole, atol=1e-3, rtol=1e-3)
    assert network.evaluations < 0.6 * evaluations
    with pytest.raises(ValueError, match=r"sigma=2.0 is below all levels of 1 steps: take more steps"):
        module.sample(5, steps=1, shape=(3, 1, 1))
    with pytest.raises(ValueError, match=r"images are \[1, 3, 1, 1\], but must be .* with N >= 2"):
        GaussianStart(whole[:1])


@pytest.mark.parametrize(
    ("numbers", "dimensions", "quantiles"),
    [
        (3072, 128, (0.8696, 1.0025, 1.1716)),
        (64, 128, (0.7681, 0.9974, 1.2767)),
        (3072, 2048, (0.9543, 1.0001, 1.0483)),
    ],
)
def test_lengths_of_heavy_tailed_noise(numbers: int, dimensions: int, quantiles: tuple[float, ...]) -> None:
    """Against those of the authors' Beta distribution; directions are those of normal noise."""
    normal = noise(8000, numbers)
    found = heavy_tailed(normal, dimensions, torch.Generator().manual_seed(1))
    lengths = found.norm(dim=1) / numbers**0.5
    assert np.quantile(lengths, [0.01, 0.5, 0.99]) == pytest.approx(quantiles, abs=0.01)
    torch.testing.assert_close(nn.functional.normalize(found), nn.functional.normalize(normal))


def test_what_knows_heavy_tails_teaches_nobody_and_is_not_exported() -> None:
    module = DiffusionTraining(unet_config(), augmented_dimensions=8, ema_decay=None)
    assert module.sample(2, seed=0).isfinite().all()
    with pytest.raises(ValueError, match="augmented_dimensions=8: pipelines start from Gaussian noise"):
        module.to_pipeline()
    with pytest.raises(ValueError, match="the teacher was trained with augmented_dimensions=8"):
        FDistill(module)
    assert load_denoiser(module).augmented_dimensions == 8
    assert DiffusionTraining(module).denoiser.augmented_dimensions is None
