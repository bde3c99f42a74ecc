"""Schedulers of diffusers and parametrisations: what a network was trained for, and what it is saved with."""

from __future__ import annotations

from typing import Any

import torch

from lightning_fed.modules.diffusion.denoisers.conditions import network_config
from lightning_fed.modules.diffusion.denoisers.denoiser import BETAS_KEY, ONE_STEP_KEY, SHIFT_KEY, SPACINGS, EDMDenoiser
from lightning_fed.modules.diffusion.denoisers.parametrisations import (
    DDPM,
    Betas,
    BetaSchedule,
    BetaTable,
    Parametrisation,
    ddpm_step,
)

# What each scheduler tells a network of the noise level; those of DDPM's kind have a beta_schedule instead.
SCHEDULERS: dict[str, Parametrisation] = {
    "EDMEulerScheduler": "edm",
    "EDMDPMSolverMultistepScheduler": "edm",
    "CMStochasticIterativeScheduler": "consistency",
    "FlowMatchEulerDiscreteScheduler": "flow",
    "FlowMatchHeunDiscreteScheduler": "flow",
}
SHIFTS = ("shift", "use_dynamic_shifting", "base_shift", "max_shift", "base_image_seq_len", "max_image_seq_len")

# Levels of an exported consistency model: those of improved consistency training at the end of its curriculum, of which
# neighbours differ by less than 2 %.
GRID = 1281
# With so large a timestep_scaling an LCMScheduler mixes nothing of the noisy image into the estimate.
NO_BOUNDARY = 1e6
# Replaces a final cumulative alpha of 0, as in diffusers' solvers, so that the noise level is finite (4,096).
TERMINAL_ALPHA = 2**-24


def noise_of(scheduler: Any) -> dict[str, Any]:
    """The settings of :class:`EDMDenoiser` for networks of a pipeline with this scheduler, as far as it tells them.

    With ``BETAS_KEY``, if the network was trained with another schedule of DDPM than the default, and with
    ``SHIFT_KEY``, if it is a flow whose steps are shifted.

    Raises:
        ValueError: if it is for networks that see, are told or predict something that none of our parametrisations is.
    """
    config, name = scheduler.config, type(scheduler).__name__
    prediction = config.get("prediction_type", "epsilon")
    if "original_inference_steps" in config and config.get("timestep_scaling") != NO_BOUNDARY:
        raise ValueError(f"{name} is for few-step generators, which are already distilled. Use their teacher instead.")
    if "beta_schedule" in config and name not in SCHEDULERS:
        if prediction not in DDPM:
            raise ValueError(f"{name} has prediction_type={prediction!r}: it must be one of {', '.join(DDPM)}.")
        betas = _schedule_of(scheduler, prediction)
        if (told := config.get("timestep_type", "discrete")) != "discrete":
            raise ValueError(f"{name} has timestep_type={told!r}: only 'discrete' is supported.")
        return {"parametrisation": prediction, **({} if betas == Betas() else {BETAS_KEY: list(betas)})}
    if name not in SCHEDULERS:
        raise ValueError(
            f"{name} is not a supported scheduler. Use a DDPM-style scheduler or one of {', '.join(SCHEDULERS)}."
        )
    if prediction != "epsilon":
        raise ValueError(f"{name} has prediction_type={prediction!r}: only 'epsilon' can be used with it.")
    if SCHEDULERS[name] == "flow" and config["num_train_timesteps"] != 1000:
        raise ValueError(f"{name} has num_train_timesteps={config['num_train_timesteps']}: it must be 1,000.")
    if config.get("invert_sigmas"):
        raise ValueError(f"{name} has invert_sigmas=True: a flow's time must go from 1, which is noise, to 0.")
    if SCHEDULERS[name] == "flow":
        spacing = {key: config[key] for key, default in SPACINGS.items() if config.get(key, default) != default}
        if spacing or config.get("shift", 1.0) != 1.0 or config.get("use_dynamic_shifting"):
            shifts = {key: config[key] for key in SHIFTS if key in config}
            return {"parametrisation": "flow", SHIFT_KEY: shifts | spacing}
    levels = {key: config[key] for key in ("sigma_data", "sigma_min", "sigma_max") if key in config}
    return {"parametrisation": SCHEDULERS[name], **levels}


def _schedule_of(scheduler: Any, prediction: str) -> BetaSchedule:
    config, name = scheduler.config, type(scheduler).__name__
    is_changed = config.get("trained_betas") is not None or config.get("rescale_betas_zero_snr")
    kind = config["beta_schedule"]
    if kind in ("linear", "scaled_linear") and config["num_train_timesteps"] == 1000 and not is_changed:
        return Betas(kind, config["beta_start"], config["beta_end"])
    betas = scheduler.betas.clone()
    if len(betas) != config["num_train_timesteps"]:
        raise ValueError(f"{name} has {len(betas)} trained_betas: set num_train_timesteps={len(betas)}.")
    if betas[-1] == 1:
        if prediction == "epsilon":
            raise ValueError(
                f"{name} has zero terminal SNR, at which the predicted noise does not determine an image. Use a "
                "model with prediction_type='v_prediction' or 'sample', or turn off rescale_betas_zero_snr."
            )
        betas[-1] = 1 - (TERMINAL_ALPHA / (1 - betas[:-1]).prod()).clamp(max=0.5)
    if len(betas) < 2 or not ((betas > 0) & (betas < 1)).all():
        raise ValueError(f"{name} has an invalid schedule: it needs at least two betas, all in (0, 1).")
    return BetaTable("table", tuple(betas.tolist()))


def nearest_step(denoiser: EDMDenoiser, sigma: float) -> int:
    """The step of the denoiser's DDPM schedule that is nearest to a noise level, counted from 0."""
    return round(float(ddpm_step(torch.tensor(sigma, dtype=torch.float64, device="cpu"), denoiser.betas)))


def start_step(denoiser: EDMDenoiser) -> int:
    """The step of its DDPM schedule at which sampling starts: the last one, except for students with a lower start."""
    is_student = network_config(denoiser.network).get(ONE_STEP_KEY, True)
    return nearest_step(denoiser, denoiser.sigma_max) if is_student else len(denoiser.betas.values) - 1


def counts_steps_only(denoiser: EDMDenoiser) -> bool:
    """Whether its pipeline, DDPM's or DiT's, can be told a number of steps, but not their noise levels."""
    networks = "UNet2DModel", "DiTTransformer2DModel"
    return denoiser.parametrisation in ("flow", *DDPM) and type(denoiser.network).__name__ in networks


def scheduler_of(denoiser: EDMDenoiser, renoisings: int = 0) -> Any:
    """The scheduler with which diffusers draws what this denoiser draws.

    ================================== ====================================== ======================================
    parametrisation, boundary          scheduler                              steps
    ================================== ====================================== ======================================
    ``"consistency"``, True            ``CMStochasticIterativeScheduler``     1, or several by ``timesteps``
    ``"flow"``, False                  ``FlowMatchEulerDiscreteScheduler``    Euler's method, shifted as it was read
    ``"edm"``, False                   ``EDMEulerScheduler``                  1, or Euler's method
    ``"epsilon"``, ``"v_prediction"``, ``DPMSolverMultistepScheduler`` of     1, or DDIM
    ``"sample"``, False                first order
    ================================== ====================================== ======================================

    Args:
        denoiser: to export.
        renoisings: further steps of a student, each from its image with new noise. DDPM's parametrisations then have an
            ``LCMScheduler``, as DMD2's students have, and flows ``stochastic_sampling``.

    Raises:
        ValueError: if there is none.
    """
    import diffusers

    name, betas = denoiser.parametrisation, denoiser.betas
    noise = {"sigma_min": denoiser.sigma_min, "sigma_max": denoiser.sigma_max, "sigma_data": denoiser.sigma_data}
    # Diffusers makes its classes when they are first used, unseen by type checkers.
    schedulers: Any = diffusers
    if name == "consistency" and denoiser.boundary:
        # Data may lie outside of [-1, 1], and what a second step starts from is not clipped in training either.
        return schedulers.CMStochasticIterativeScheduler(num_train_timesteps=GRID, clip_denoised=False, **noise)
    if name == "edm" and not denoiser.boundary:
        return schedulers.EDMEulerScheduler(**noise)
    if name == "flow" and not denoiser.boundary:
        if renoisings:
            last_time = 1 / (1 + renoisings) if counts_steps_only(denoiser) else None
            return schedulers.FlowMatchEulerDiscreteScheduler(stochastic_sampling=True, shift_terminal=last_time)
        config = network_config(denoiser.network)
        shifts = dict(config.get(SHIFT_KEY, {}))
        if config.get(ONE_STEP_KEY):  # diffusers divides by zero when it stretches a single step
            shifts.pop("shift_terminal", None)
        return schedulers.FlowMatchEulerDiscreteScheduler(**shifts)
    if name in DDPM and not denoiser.boundary:
        steps = start_step(denoiser) + 1
        ddpm: dict[str, Any] = {"num_train_timesteps": steps, "prediction_type": name}
        if isinstance(betas, Betas) and steps == len(betas.values):
            ddpm |= {"beta_schedule": betas.kind, "beta_start": betas.start, "beta_end": betas.end}
        else:  # pipelines start at the last step, so the schedule ends where sampling starts
            ddpm["trained_betas"] = betas.values[:steps].tolist()
        if renoisings:
            return schedulers.LCMScheduler(**ddpm, original_inference_steps=steps, timestep_scaling=NO_BOUNDARY)
        return schedulers.DPMSolverMultistepScheduler(**ddpm, solver_order=1, timestep_spacing="linspace")
    raise ValueError(
        f"parametrisation={name!r} with boundary={denoiser.boundary}: diffusers has no scheduler for it. Train "
        "consistency models with parametrisation='consistency', and other denoisers with any parametrisation except "
        "'consistency' and 'trigflow'."
    )
