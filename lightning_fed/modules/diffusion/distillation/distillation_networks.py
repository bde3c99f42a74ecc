"""The networks of a distillation: where each comes from, and what a checkpoint remembers of it."""

from __future__ import annotations

import copy
import math
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from lightning_fed.checks import check_numbers
from lightning_fed.modules.diffusion.denoisers.adapters import adapted_network
from lightning_fed.modules.diffusion.denoisers.conditions import Condition
from lightning_fed.modules.diffusion.denoisers.denoiser import EDMDenoiser
from lightning_fed.modules.diffusion.denoisers.parametrisations import DDPM, BetaSchedule
from lightning_fed.modules.diffusion.diffusion_module import DiffusionModule
from lightning_fed.modules.diffusion.pretrained import (
    DEFAULTS,
    is_one_step_generator,
    load_denoiser,
    network_setting,
)
from lightning_fed.modules.diffusion.schedulers import nearest_step

Source = nn.Module | dict[str, Any] | str
# What a checkpoint says of a network that it cannot describe.
UNNAMED = "(an object)"


class ModuleDenoiser(EDMDenoiser):
    """A module that denoises by itself, without preconditioning: ``module(x, sigma, condition)`` is the estimate.

    Args:
        network: the module. It may tell ``num_classes`` and ``sample_shape`` by attributes of these names.
        sigma_data: standard deviation of the data.
        sigma_min: the smallest noise level.
        sigma_max: the largest.
    """

    def __init__(
        self, network: nn.Module, sigma_data: float = 0.5, sigma_min: float = 0.002, sigma_max: float = 80.0
    ) -> None:
        super().__init__(network, sigma_data, sigma_min, sigma_max, parametrisation="consistency", boundary=True)

    @property
    def num_classes(self) -> int | None:
        return getattr(self.network, "num_classes", None)

    @property
    def sample_shape(self) -> tuple[int, int, int] | None:
        return getattr(self.network, "sample_shape", None)

    def copy(self, boundary: bool) -> ModuleDenoiser:
        network = copy.deepcopy(self.network).requires_grad_(True)
        return ModuleDenoiser(network, self.sigma_data, self.sigma_min, self.sigma_max)

    def forward(self, x: Tensor, sigma: Tensor | float, condition: Condition | None = None) -> Tensor:
        level = torch.as_tensor(sigma, dtype=x.dtype, device=x.device).expand(len(x))
        return self.network(x, level, condition)

    def _check_network(self) -> None:
        """It is called in its own way."""


def networks_of(
    teacher: Source, student: Source | None, fake_score: Source | None, levels: Mapping[str, Any]
) -> tuple[EDMDenoiser, EDMDenoiser, EDMDenoiser]:
    """The teacher, the student and the fake score of a distillation.

    Args:
        teacher: anything that :func:`denoiser_from` takes; what is given as an object is copied.
        student: likewise, not copied; None: a copy of the teacher.
        fake_score: as the student.
        levels: arguments of :class:`EDMDenoiser`; None where the teacher tells.

    Raises:
        ValueError: if one of them is none, or they do not fit each other.
    """
    loaded = denoiser_from(teacher, "teacher", levels)
    if is_one_step_generator(teacher, loaded):
        raise ValueError("teacher is a one-step generator itself: distil a diffusion model.")
    known = {name: loaded.settings[name] for name in DEFAULTS}
    if isinstance(loaded, ModuleDenoiser):
        if student is None or fake_score is None:
            raise ValueError(
                f"teacher is a custom module, {type(loaded.network).__name__}, which cannot be copied as a trainable "
                "network: pass student and fake_score too."
            )
        # It says nothing of how others are told the noise level.
        known["parametrisation"] = levels["parametrisation"]
    if isinstance(teacher, nn.Module):
        loaded = loaded.copy(loaded.boundary)
    if student is None:
        generator = loaded.copy(known["parametrisation"] == "consistency")
    else:
        generator = denoiser_from(student, "student", known, loaded.schedule, is_student=True)
    if fake_score is None:
        fake = loaded.copy(loaded.boundary)
    else:
        fake = denoiser_from(fake_score, "fake_score", known, loaded.schedule)
    check_alike(loaded, student=generator, fake_score=fake)
    return loaded, generator, fake


def denoiser_from(
    source: nn.Module | Mapping[str, Any] | str | Path,
    setting: str,
    levels: Mapping[str, Any],
    betas: BetaSchedule | None = None,
    is_student: bool = False,
) -> EDMDenoiser:
    """A denoiser of whatever one may be given as.

    Args:
        source: anything that :func:`load_denoiser` takes, what :func:`remembered` returns, or any other module, which
            is then a denoiser itself.
        setting: the name of the argument, for errors.
        levels: arguments of :class:`EDMDenoiser`; None where the source tells.
        betas: see :func:`load_denoiser`.
        is_student: what is made here is a consistency model then, if its time embedding is that of one.

    Raises:
        ValueError: if it is none, or it is an object that a checkpoint could not hold.
    """
    import diffusers

    if source == UNNAMED:
        raise ValueError(
            f"{setting} was given as an object, which checkpoints do not hold: give it again, "
            f"FDistill.load_from_checkpoint(path, {setting}=...)."
        )
    if isinstance(source, ModuleDenoiser):
        return source
    source = adapted_network(source) if isinstance(source, nn.Module) else source
    if isinstance(source, EDMDenoiser):
        return load_denoiser(source, **levels, boundary=source.boundary, setting=setting)
    if isinstance(source, nn.Module) and not isinstance(source, (diffusers.ModelMixin, DiffusionModule)):
        noise = {name: levels[name] for name in ("sigma_data", "sigma_min", "sigma_max") if levels[name] is not None}
        return ModuleDenoiser(source, **noise)
    if isinstance(source, Mapping) and "network" in source:
        settings = {name: source[name] for name in (*DEFAULTS, "boundary")}
        return load_denoiser(source["network"], **settings, setting=setting)
    denoiser = load_denoiser(source, **levels, betas=betas, setting=setting)
    denoiser.boundary = is_student and denoiser.parametrisation == "consistency"
    return denoiser


def begin_at(sigma: float, student: EDMDenoiser) -> None:
    """Let a student begin at a lower noise level than its teacher; on a DDPM schedule, at the nearest step.

    Raises:
        ValueError: if it is out of range, or the student always begins with noise alone.
    """
    check_numbers(student_sigma=sigma)
    if student.parametrisation in DDPM and math.isclose(sigma, student.sigma_max, rel_tol=1e-4):
        return  # the last digits of a stored level depend on the machine
    if not student.sigma_min < sigma <= student.sigma_max:
        raise ValueError(
            f"student_sigma={sigma} must be more than sigma_min={student.sigma_min} and at most "
            f"sigma_max={student.sigma_max}: it is the noise level at which the student begins."
        )
    if student.parametrisation in DDPM:
        sigma = float(student.betas.sigmas()[max(1, nearest_step(student, sigma))])
    if student.parametrisation == "flow" and not student.boundary:
        raise ValueError(
            f"student_sigma={sigma}: a student with parametrisation='flow' begins at time 1, with noise alone."
        )
    student.sigma_max = sigma


def remembered(denoiser: EDMDenoiser) -> dict[str, Any] | str:
    """What a checkpoint holds of a denoiser beside its weights: plain values, of which a like one can be made."""
    network = None if isinstance(denoiser, ModuleDenoiser) else network_setting(denoiser)
    return UNNAMED if network is None else {"network": network, **denoiser.settings}


def remembered_teacher(denoiser: EDMDenoiser, source: Any) -> dict[str, Any] | str:
    """The same of a teacher, whose weights a checkpoint does not hold, with where it came from."""
    known = remembered(denoiser)
    if isinstance(known, str):
        return known
    if isinstance(source, Mapping):
        return dict(source)
    return {"source": str(source) if isinstance(source, (str, Path)) else UNNAMED, **known}


def remembered_source(teacher: Any) -> str | None:
    """Where a teacher's weights are to be loaded from, if it is only what a checkpoint has remembered of one.

    Raises:
        ValueError: if it is the configuration of a network, which never had any.
    """
    if not isinstance(teacher, Mapping):
        return None
    if "source" not in teacher:
        raise ValueError(
            "teacher is a configuration, so its weights would be random. Train it first and pass the checkpoint."
        )
    return teacher["source"]


def bring_back(teacher: EDMDenoiser, source: str) -> None:
    """Load the weights of a teacher that a checkpoint has remembered from where it was.

    Raises:
        ValueError: if it is not there any more.
    """
    way_out = "Give another one: FDistill.load_from_checkpoint(path, teacher=...)."
    if source == UNNAMED:
        raise ValueError(
            "this student was distilled from a teacher that was given as an object, which checkpoints do not hold. It "
            f"can be sampled from, but not trained further. {way_out}"
        )
    try:
        found = load_denoiser(source, **{name: teacher.settings[name] for name in DEFAULTS}, setting="teacher")
        teacher.network.load_state_dict(found.network.state_dict())
    except (ValueError, RuntimeError) as error:
        raise ValueError(f"teacher={source!r} is needed for training (not for sampling): {error} {way_out}") from error


def check_like_teacher(setting: str, denoiser: EDMDenoiser, teacher: EDMDenoiser) -> None:
    """Refuse a network that is for other images, classes or texts than its teacher, or for another schedule of DDPM.

    Raises:
        ValueError: naming what differs.
    """
    if denoiser.no_class is None and teacher.no_class is not None and denoiser.num_classes == teacher.no_class + 1:
        denoiser.learn_no_class()  # a new network of the teacher's configuration
    names = ["num_classes", "text_shapes", "sample_shape"]
    if None not in (denoiser.schedule, teacher.schedule):
        names.append("schedule")
    for name in names:
        if (wanted := getattr(teacher, name)) != getattr(denoiser, name):
            raise ValueError(
                f"{setting} has {name}={getattr(denoiser, name)}, the teacher {wanted}: take one with {name}={wanted}, "
                f"or leave {setting} out to start from a copy of the teacher."
            )


def check_alike(teacher: EDMDenoiser, **others: EDMDenoiser) -> None:
    """Refuse networks that are unlike the teacher, have nothing to train, or share it.

    Raises:
        ValueError: naming the network and what differs.
    """
    for setting, denoiser in others.items():
        check_like_teacher(setting, denoiser, teacher)
        if not any(parameter.requires_grad for parameter in denoiser.parameters()):
            raise ValueError(
                f"{setting} has no parameters to train. Pass a module with trainable parameters as {setting}."
            )
    first, *others_parameters = [{*denoiser.parameters()} for denoiser in others.values()]
    if any(first & parameters for parameters in others_parameters):
        raise ValueError(f"{' and '.join(others)} have the same parameters: give one of them a copy.")
