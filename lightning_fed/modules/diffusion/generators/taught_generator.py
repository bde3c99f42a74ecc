"""Generators that may learn from a diffusion model, their teacher, or from data alone."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any, ClassVar, cast

from torch import nn

from lightning_fed.modules.diffusion.denoisers.adapters import adapted_network
from lightning_fed.modules.diffusion.denoisers.denoiser import EDMDenoiser
from lightning_fed.modules.diffusion.denoisers.guidance import Guidance, GuidedDenoiser, guided_teacher
from lightning_fed.modules.diffusion.denoisers.parametrisations import NAMES, Parametrisation
from lightning_fed.modules.diffusion.diffusion_module import HoldsFrozen
from lightning_fed.modules.diffusion.distillation.distillation_networks import UNNAMED, check_like_teacher
from lightning_fed.modules.diffusion.few_steps import FewStepGenerator, levels_of_export
from lightning_fed.modules.diffusion.pretrained import is_one_step_generator, load_denoiser, network_setting

Source = nn.Module | dict[str, Any] | str | Path


class TaughtGenerator(HoldsFrozen, FewStepGenerator):
    """A generator of one step or a few, with or without a teacher.

    The teacher is not in checkpoints, and not needed to sample; a fit loads it again from where it was.

    Args:
        network: what training starts from, see :func:`~lightning_fed.modules.diffusion.load_denoiser`; None: a copy of
            the teacher's.
        teacher: anything of which a denoiser is loaded, or None.
        levels: ``sigma_data``, ``sigma_min`` and ``sigma_max``; None where what is loaded tells them.
        parametrisation: of the network; None likewise.
        boundary: see :class:`EDMDenoiser`.
        sampling_sigmas: see :class:`FewStepGenerator`.
        ema_decay: see :class:`DiffusionModule`.
        guidance: of the teacher, as of :class:`~lightning_fed.modules.diffusion.FDistill`.

    Attributes:
        teacher: the frozen teacher, not a submodule; None without one, and before a fit has loaded it.
        parametrisations: those that networks may have.

    Raises:
        ValueError: if something cannot be loaded, or the teacher does not fit the network.
    """

    parametrisations: ClassVar[Collection[str]] = NAMES

    def __init__(
        self,
        network: Source | None,
        teacher: Source | None,
        levels: Mapping[str, float | None],
        parametrisation: Parametrisation | None,
        boundary: bool,
        sampling_sigmas: Sequence[float],
        ema_decay: float | None,
        guidance: Guidance | Mapping[str, Any] | None,
    ) -> None:
        rule = None if guidance is None else Guidance.of(guidance, "guidance")
        if rule is not None and teacher is None:
            raise ValueError("guidance requires a teacher: pass teacher=..., or remove guidance.")
        loaded: EDMDenoiser | None = None
        # A module from a checkpoint has its network and levels, and samples without the teacher.
        if isinstance(teacher, nn.Module) or (teacher is not None and (network is None or None in levels.values())):
            loaded = load_teacher(teacher, levels)
            levels = {name: loaded.settings[name] for name in levels}
        if network is None and loaded is not None and loaded.parametrisation not in self.parametrisations:
            raise ValueError(
                f"the teacher was trained with parametrisation={loaded.parametrisation!r}, so it cannot initialize "
                "this model: pass a network too, such as the configuration of a new one."
            )
        if loaded is not None and isinstance(network, nn.Module) and has_weights_of(loaded, network):
            if parametrisation not in (None, loaded.parametrisation):
                raise ValueError(
                    f"parametrisation={parametrisation!r}, but the network has the weights of the teacher, which was "
                    f"trained with {loaded.parametrisation!r}. Use that value, or start from another network."
                )
            parametrisation = loaded.parametrisation
        start = loaded.copy(boundary) if network is None and loaded is not None else network
        betas = None if loaded is None else loaded.schedule
        denoiser = load_denoiser(
            start,  # type: ignore[arg-type]
            **levels,  # type: ignore[arg-type]
            parametrisation=parametrisation,
            boundary=boundary,
            betas=betas,
        )
        super().__init__(denoiser, ema_decay)
        self.sampling_sigmas = levels_of_export(denoiser, sampling_sigmas)
        self.guidance = rule
        self.teacher: EDMDenoiser | None = None
        named = str(teacher) if isinstance(teacher, Path) else teacher
        self._teacher_source = UNNAMED if isinstance(teacher, nn.Module) else named
        if loaded is not None:
            self._hold_teacher(loaded)

    def remember_networks(self) -> None:
        """Put what the constructor was given among the hyperparameters."""
        self.remember(network=network_setting(self.denoiser), teacher=self._teacher_source)
        self.remember(sampling_sigmas=list(self.sampling_sigmas), guidance=self.guidance)
        self.remember(**{key: value for key, value in self.denoiser.settings.items() if key != "boundary"})

    @property
    def is_taught(self) -> bool:
        """Whether there is a teacher, be it loaded or not."""
        return self._teacher_source is not None

    def setup(self, stage: str) -> None:
        super().setup(stage)
        if stage in ("fit", "validate") and self._teacher_source is not None and self.teacher is None:
            self._load_teacher(self._teacher_source)
        if stage == "fit" and isinstance(self.teacher, GuidedDenoiser):
            self.teacher.no_text()  # is refused now, not at the first step

    def _load_teacher(self, source: Source) -> None:
        again = f"{type(self).__name__}.load_from_checkpoint(path, teacher=...)"
        if source == UNNAMED:
            raise ValueError(
                "this model was distilled from a teacher that was given as an object, which checkpoints do not hold. "
                f"To train it further, give it again: {again}."
            )
        settings = self.denoiser.settings
        try:
            teacher = load_teacher(source, {name: settings[name] for name in ("sigma_data", "sigma_min", "sigma_max")})
        except ValueError as error:
            raise ValueError(
                f"teacher={source!r} is needed for training (not for sampling): {error} Or give another one: {again}."
            ) from error
        self._hold_teacher(teacher)

    def _hold_teacher(self, teacher: EDMDenoiser) -> None:
        check_like_teacher("network", self.denoiser, teacher)
        if self.average is not None:  # which must learn of the teacher's null class too
            check_like_teacher("network", cast(EDMDenoiser, self.average.module), teacher)
        self.hold_frozen("teacher", guided_teacher(teacher, self.guidance))


def has_weights_of(teacher: EDMDenoiser, network: nn.Module) -> bool:
    """Whether a bare network, which does not tell what it predicts, is the teacher's, with or without an adapter."""
    own = {name.replace(".base_layer", ""): value for name, value in adapted_network(network).named_parameters()}
    pairs = [(own[name], value) for name, value in teacher.network.named_parameters() if name in own]
    return bool(pairs) and all(not mine.is_meta and mine.equal(theirs.to(mine)) for mine, theirs in pairs)


def load_teacher(source: Source, levels: Mapping[str, float | None]) -> EDMDenoiser:
    """A teacher of its own parameters, with these noise levels.

    Raises:
        ValueError: if it is none, was trained with other levels, or is a one-step generator.
    """
    if isinstance(source, Mapping):
        raise ValueError(
            "teacher is a configuration, so its weights would be random. Train it first and pass the checkpoint."
        )
    teacher = load_denoiser(source, **levels, boundary=False, setting="teacher")  # type: ignore[arg-type]
    if is_one_step_generator(source, teacher):
        raise ValueError(
            "teacher is a one-step generator itself: distil a diffusion model, such as DiffusionTraining makes."
        )
    return teacher.copy(boundary=False) if isinstance(source, nn.Module) else teacher
