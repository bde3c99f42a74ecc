"""Generators of one step or a few: each further step adds noise to the image and removes it again."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import Any

import numpy as np
import torch
from torch import Tensor

from lightning_fed.checks import check_counts, check_kinds, check_numbers, given
from lightning_fed.modules.diffusion.denoisers.conditions import Condition
from lightning_fed.modules.diffusion.denoisers.denoiser import EDMDenoiser
from lightning_fed.modules.diffusion.denoisers.parametrisations import DDPM
from lightning_fed.modules.diffusion.denoisers.sampling import consistency_steps
from lightning_fed.modules.diffusion.diffusion_module import DiffusionModule
from lightning_fed.modules.diffusion.pipelines import (
    GRID,
    PipelineCalls,
    consistency_call,
    grid_sigma,
    grid_timestep,
)
from lightning_fed.modules.diffusion.schedulers import counts_steps_only, nearest_step, start_step


class FewStepGenerator(DiffusionModule):
    """A module whose denoiser makes images in ``1 + len(sampling_sigmas)`` steps at most.

    Attributes:
        default_steps: how many are taken unless more or fewer are asked for.
    """

    is_one_step_generator = True
    default_steps: int = 1

    def draw(
        self,
        denoiser: EDMDenoiser,
        noise: Tensor,
        condition: Condition | None,
        steps: int | None,
        source: torch.Generator,
    ) -> Tensor:
        further = (self.default_steps if steps is None else steps) - 1
        if not 0 <= further <= len(self.sampling_sigmas):
            raise ValueError(
                f"steps={steps}, but sampling_sigmas={self.sampling_sigmas} supports only 1 to "
                f"{1 + len(self.sampling_sigmas)} steps. Add one noise level per additional step."
            )
        return consistency_steps(denoiser, noise, condition, self.sampling_sigmas[:further], source)

    def pipeline_calls(self) -> PipelineCalls:
        """Of each number of steps, the default first."""
        denoiser, sigmas = self.denoiser, self.sampling_sigmas if has_further_steps(self.denoiser) else ()
        if counts_steps_only(denoiser):  # fewer steps would be at other levels
            return {1 + len(sigmas): {"num_inference_steps": 1 + len(sigmas)}}
        counts = sorted(range(1, len(sigmas) + 2), key=lambda steps: steps != self.default_steps)
        return {steps: call_of(denoiser, sigmas[: steps - 1]) for steps in counts}


def has_further_steps(denoiser: EDMDenoiser) -> bool:
    """Whether diffusers has a scheduler that gives this denoiser its own images with new noise."""
    return denoiser.parametrisation in (("consistency",) if denoiser.boundary else ("flow", *DDPM))


def call_of(denoiser: EDMDenoiser, sigmas: Sequence[float]) -> dict[str, Any]:
    """The arguments of a pipeline that takes further steps at these levels."""
    if denoiser.boundary or not sigmas:
        return consistency_call(denoiser, sigmas)
    if denoiser.parametrisation == "flow":  # whose times diffusers calls sigmas
        return {"sigmas": [1.0, *(sigma / (1 + sigma) for sigma in sigmas)]}
    return {"timesteps": [start_step(denoiser), *(nearest_step(denoiser, sigma) for sigma in sigmas)]}


def nearest_level(denoiser: EDMDenoiser, sigma: float) -> float:
    """Of those at which the exported pipeline can take a step."""
    if denoiser.boundary or not has_further_steps(denoiser):
        return grid_sigma(denoiser, grid_timestep(denoiser, sigma))
    if denoiser.parametrisation == "flow":
        return float(sigma)
    return float(denoiser.betas.sigmas()[nearest_step(denoiser, sigma)])


def even_levels(denoiser: EDMDenoiser, steps: int) -> tuple[float, ...]:
    """Of the second and further steps, evenly spaced in the network's time: 749, 499 and 249 of DDPM's, as in DMD2."""
    if denoiser.parametrisation == "flow":
        return tuple((steps - done) / done for done in range(1, steps))
    if denoiser.parametrisation in DDPM:
        start = start_step(denoiser)
        # Rounded as diffusers does it.
        behind = np.linspace(0, start + 1, steps, endpoint=False).astype(int)[1:]
        return tuple(denoiser.betas.sigmas().numpy()[start - behind].tolist())
    return tuple(grid_sigma(denoiser, (GRID - 1) * done // steps) for done in range(1, steps))


def levels_of_export(denoiser: EDMDenoiser, sigmas: Sequence[float]) -> tuple[float, ...]:
    """The nearest noise levels of the exported pipeline.

    Raises:
        ValueError: if they do not decrease, or lie outside of the denoiser's.
    """
    check_kinds((list, tuple), sampling_sigmas=sigmas)
    for sigma in sigmas:
        check_numbers("(0, inf)", sampling_sigmas=sigma)
    low, high = denoiser.sigma_min, denoiser.sigma_max
    inside = all(low < sigma < high for sigma in sigmas)
    levels = [nearest_level(denoiser, sigma) for sigma in (high, *sigmas, low)] if sigmas and inside else []
    if not inside or any(left <= right for left, right in pairwise(levels)):
        raise ValueError(
            f"sampling_sigmas={tuple(sigmas)} must decrease, by 2 % or more, between sigma_max={high} and "
            f"sigma_min={low}; () for one-step sampling only."
        )
    return tuple(levels[1:-1])


def levels_of_student(student: EDMDenoiser, steps: int | None, sigmas: Sequence[float]) -> tuple[float, ...]:
    """The noise levels of its further steps: those that are given, or else even ones.

    Raises:
        ValueError: if steps and levels contradict each other, or no pipeline could take these steps.
    """
    check_counts(**given(sampling_steps=steps))
    levels = levels_of_export(student, sigmas) or levels_of_export(student, even_levels(student, steps or 1))
    asked = f"sampling_sigmas={tuple(sigmas)}" if sigmas else f"sampling_steps={steps}"
    if steps not in (None, 1 + len(levels)):
        raise ValueError(f"sampling_steps={steps}, but {asked} are for {1 + len(levels)} steps: give one of the two.")
    if levels and not has_further_steps(student):
        raise ValueError(
            f"{asked} with parametrisation={student.parametrisation!r}: diffusers supports multi-step students only "
            "with the 'consistency', 'flow' and DDPM parametrisations. Train the teacher with one of them."
        )
    if counts_steps_only(student) and levels != even_levels(student, 1 + len(levels)):
        raise ValueError(
            f"{asked}: the pipeline of a {type(student.network).__name__} with parametrisation="
            f"{student.parametrisation!r} takes evenly spaced steps only. Ask for sampling_steps={1 + len(levels)}."
        )
    return levels
