"""Distillation of a diffusion model into a one-step generator by the gradient of an f-divergence.

Shapes: B = samples, C, H, W = channels, height and width of an image.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal, cast

import torch
from torch import Tensor, nn
from torch.optim import AdamW
from torch.utils.checkpoint import checkpoint

from lightning_fed._lightning import OptimizerLRScheduler, rank_zero_warn
from lightning_fed.checks import check_choice
from lightning_fed.federation.plan.randomness import Stream, derive_seed
from lightning_fed.modules.diffusion.denoisers.conditions import Condition, joined
from lightning_fed.modules.diffusion.denoisers.denoiser import EDMDenoiser, like_images
from lightning_fed.modules.diffusion.denoisers.guidance import Guidance, GuidedDenoiser, guided_teacher
from lightning_fed.modules.diffusion.denoisers.noise import NoiseDistribution, Weighting, karras_positions
from lightning_fed.modules.diffusion.denoisers.parametrisations import NAMES, BetaTable, Parametrisation
from lightning_fed.modules.diffusion.denoisers.sampling import generator_start, renoised
from lightning_fed.modules.diffusion.diffusion_module import MEANING_KEY, HoldsFrozen, StepRecord
from lightning_fed.modules.diffusion.distillation.alternating_training import AlternatingTraining
from lightning_fed.modules.diffusion.distillation.density_ratio import DensityRatio
from lightning_fed.modules.diffusion.distillation.discriminator import FeatureDiscriminator, discriminator_losses
from lightning_fed.modules.diffusion.distillation.distillation_networks import (
    UNNAMED,
    ModuleDenoiser,
    Source,
    begin_at,
    bring_back,
    networks_of,
    remembered,
    remembered_source,
    remembered_teacher,
)
from lightning_fed.modules.diffusion.distillation.distillation_settings import (
    DiscriminatorSettings,
    GANSettings,
    OptimizerSettings,
    RatioSettings,
)
from lightning_fed.modules.diffusion.distillation.divergences import Divergence, ReverseKL
from lightning_fed.modules.diffusion.distillation.objectives import Objective, StudentBatch, gan_losses, pixel_mean
from lightning_fed.modules.diffusion.few_steps import FewStepGenerator, levels_of_student
from lightning_fed.modules.diffusion.pretrained import DEFAULTS, network_setting

# About where the linear schedule ends. The cosine schedule reaches 20,000 in its last few steps, and more than half
# of the training noise levels would fall among them.
MAX_TRAINING_SIGMA = 160.0
# Default start of students that predict noise, whose error grows with sigma. Stable Diffusion's schedule ends here.
EPSILON_START = 14.6146
# Checkpoint entry: whether the student has dropout in its own updates, as in runs that earlier releases began.
DROPOUT_KEY = "student_dropout"


@dataclass
class Noise:
    """The random numbers of one turn: the student's input, and the noise that is put on images, ``[B, C, H, W]``."""

    start: Tensor
    sigma: Tensor
    noise: Tensor

    def on(self, images: Tensor) -> Tensor:
        """The noisy images."""
        return images + like_images(self.sigma, images) * self.noise


class FDistill(HoldsFrozen, FewStepGenerator, AlternatingTraining):
    """f-distill (Xu et al. 2025, arXiv 2502.15681), of which DMD2 (arXiv 2405.14867) is the reverse KL.

    The student G minimizes an f-divergence between the teacher's distribution and its own, at all noise levels. Two
    further networks are trained alongside it: the *fake score* F, a denoiser of the student's samples, and a
    discriminator D between data and those samples. F and the ``teacher`` both estimate the clean image. With standard
    normal z and n, and the default ``objective``::

        x       = G(student_sigma z)
        x_sigma = x + sigma n                   sigma is drawn from noise
        r       = exp D(x_sigma)                the density ratio, data over student
        h(r)    = f''(r) r^2                    f is the divergence

        gradient of G's loss at x = h(r) (F(x_sigma) - teacher(x_sigma)) / mean |x - teacher(x_sigma)|
                                    + gan.weight * gradient of softplus(-D(x_sigma))
        loss of F                 = fake_weighting(sigma) mean (F(x_sigma) - x)^2

    Updates alternate: the first of every ``student_every`` trains the student, and the others train F and the
    discriminator.

    Logged at the corresponding updates: ``train/loss_student``, ``train/loss_fake``, ``train/loss_discriminator``,
    ``train/discriminator_accuracy``; ``train/h_min``, ``train/h_mean``, ``train/h_max`` of h before it is divided by
    its mean, ``train/effective_samples`` (the effective sample size of the weighted batch), ``train/ratio_clipped`` (a
    fraction), ``train/score_gap`` (mean ``|x_T - x_F|``), and ``student_step``.

    Manual optimization: ``global_step`` counts all updates, while ``steps_done`` and the moving average count student
    updates. DDP needs ``strategy="ddp_find_unused_parameters_true"``; ``ModelParallelStrategy`` shards all networks. In
    federated training every client distils locally, and all its trained networks are aggregated.

    Args:
        teacher: any source that :func:`~lightning_fed.modules.diffusion.load_denoiser` accepts, or any module that is
            called with (x, sigma, condition) and estimates the clean image; then the student and the fake score must be
            given. It is not saved in checkpoints or needed for sampling; training reloads it from its source.
        guidance: guidance for the teacher, which must be text-conditional or class-conditional with a null class. For
            example, ``{"name": "cfg", "scale": 1.75}``, or one of :class:`~lightning_fed.modules.diffusion.Guidance`
            without momentum. The fake score and the discriminator are not guided, so density ratios stay those of the
            data: under a large scale the weights h lose their meaning, and ``divergence="reverse_kl"`` needs none.
        student: initial student, in any form accepted for ``teacher``; None copies the teacher, as a consistency model
            if its time embedding is that of one.
        fake_score: initial fake score network, in the same forms; None copies the teacher.
        discriminator: a module that is called with (noisy images, sigma, condition) and returns logits ``[B]``; or the
            settings of a :class:`~lightning_fed.modules.diffusion.FeatureDiscriminator`, as
            :class:`DiscriminatorSettings`, or a mapping.
        sigma_data: standard deviation of the data. None uses the loaded model's value, or 0.5.
        sigma_min: smallest noise level. None uses the loaded model's value, or 0.002.
        sigma_max: largest noise level. None uses the loaded model's value, or 80.
        parametrisation: prediction type of the networks. None uses the loaded model's value, or ``"edm"``.
        student_sigma: the noise level at which the student begins. None uses ``sigma_max``. 2.5 in SiD and
            Uni-Instruct. For ``"epsilon"`` without ``sampling_sigmas``, None uses at most about 14.6, or what a resumed
            run began with. It is rounded to the nearest step of a DDPM schedule.
        divergence: one of :class:`~lightning_fed.modules.diffusion.Divergence`. The paper's best are ``"forward_kl"``
            for CIFAR-10 and ``"jensen_shannon"`` for ImageNet-64.
        objective: ``"vsd"`` (f-distill, DMD2), ``"sim"``, ``"sid"``, ``"uni"``, or one of
            :class:`~lightning_fed.modules.diffusion.Objective`.
        noise: the distribution of noise levels for student updates.
        fake_noise: the distribution of noise levels for the other updates. None uses ``noise``.
        fake_weighting: weighting of the squared error of F. ``"edm"`` is DMD2's, ``"uniform"`` f-distill's.
        ratio: how density ratios are normalised: :class:`RatioSettings`, or a mapping of them.
        gan: the adversarial losses: :class:`GANSettings`, or a mapping.
        optimizers: learning rates and other settings of both optimizers: :class:`OptimizerSettings`, or a mapping.
        student_every: total number of updates per student update, at least 2; 5 in the papers, 10 for text.
        sampling_steps: number of sampling steps of the student, evenly spaced in its network's time; DMD2 has 4 for
            text. None uses one, or follows ``sampling_sigmas``. Several steps need a parametrisation other than
            ``"edm"`` and ``"trigflow"``.
        sampling_sigmas: noise levels of the second and further steps, decreasing, if they are not to be evenly spaced.
            The nearest levels of the exported pipeline are taken.
        ema_decay: decay of the moving average of the weights; see :class:`DiffusionModule`; updated once per student
            step. 0.9999 on every batch in the papers.
        match: which samples of a multi-step student are matched to the data. ``"final"``: those of its last step, with
            the gradient through all steps. ``"any"``: those of a random step, with the gradient of that step alone, as
            in DMD2; this is cheaper, but matches only the mixture of all steps. None is ``"final"``, or what a resumed
            run began with.

    Attributes:
        teacher: the frozen teacher, not a submodule.
        fake_score: F.
        discriminator: the discriminator.
        ratio: the normalised density ratio, with its buffer.
        iteration: number of completed updates, int64.
        student_step: number of completed student updates.
        last_step: values of the last student update: ``sigma``, ``loss``, ``log_ratio`` (the logits) and ``weight`` (h
            with mean 1), ``[B]``.

    Shapes:
        batches are images ``[B, C, H, W]`` in [-1, 1], or (images, labels int64 ``[B]``).

    Raises:
        ValueError: if an argument is out of range or unknown, or networks are incompatible.
    """

    teacher: EDMDenoiser
    discriminator: nn.Module
    _has_checked_batch = False

    def __init__(
        self,
        teacher: Source,
        student: Source | None = None,
        fake_score: Source | None = None,
        discriminator: nn.Module | DiscriminatorSettings | Mapping[str, Any] | None = None,
        sigma_data: float | None = None,
        sigma_min: float | None = None,
        sigma_max: float | None = None,
        parametrisation: Parametrisation | None = None,
        student_sigma: float | None = None,
        divergence: Divergence | str | Mapping[str, Any] = "forward_kl",
        objective: Objective | str | Mapping[str, Any] = "vsd",
        guidance: Guidance | Mapping[str, Any] | None = None,
        noise: NoiseDistribution | str | Mapping[str, Any] = "karras",
        fake_noise: NoiseDistribution | str | Mapping[str, Any] | None = None,
        fake_weighting: Weighting | str | Mapping[str, Any] = "edm",
        ratio: RatioSettings | Mapping[str, Any] | None = None,
        gan: GANSettings | Mapping[str, Any] | None = None,
        optimizers: OptimizerSettings | Mapping[str, Any] | None = None,
        student_every: int = 5,
        sampling_steps: int | None = None,
        sampling_sigmas: Sequence[float] = (),
        ema_decay: float | None = 0.999,
        *,
        match: Literal["final", "any"] | None = None,
    ) -> None:
        # Before any network is loaded.
        rates, density = OptimizerSettings.of(optimizers, "optimizers"), RatioSettings.of(ratio, "ratio")
        if parametrisation is not None:
            check_choice("parametrisation", parametrisation, *NAMES)
        if match is not None:
            check_choice("match", match, "final", "any")
        levels = {
            "sigma_data": sigma_data,
            "sigma_min": sigma_min,
            "sigma_max": sigma_max,
            "parametrisation": parametrisation,
        }
        loaded, generator, fake = networks_of(teacher, student, fake_score, levels)
        described = (generator if isinstance(loaded, ModuleDenoiser) else loaded).settings
        initial_student = None if student is None else remembered(generator)
        if student_sigma is not None:
            begin_at(student_sigma, generator)
        elif generator.parametrisation == "epsilon" and not sampling_sigmas:
            begin_at(min(EPSILON_START, generator.sigma_max), generator)
        super().__init__(generator, ema_decay, student_every, rates.accumulate, rates.gradient_clip)
        self.fake_score = fake
        self._student_dropout = False
        self.sampling_sigmas = levels_of_student(generator, sampling_steps, sampling_sigmas)
        self._is_start_auto, self._requested_steps = student_sigma is None, (sampling_steps, sampling_sigmas)
        self.default_steps = 1 + len(self.sampling_sigmas)
        self.match, self._is_match_auto = match or "final", match is None
        self.guidance = None if guidance is None else Guidance.of(guidance, "guidance")
        self.hold_frozen("teacher", guided_teacher(loaded, self.guidance))
        self.sigma_min, self.sigma_max = loaded.sigma_min, loaded.sigma_max
        if isinstance(loaded.schedule, BetaTable):
            self.sigma_max = min(self.sigma_max, MAX_TRAINING_SIGMA)
        self.divergence = Divergence.of(divergence, "divergence")
        self.objective = Objective.of(objective, "objective")
        self.noise = NoiseDistribution.of(noise, "noise")
        self.fake_noise = self.noise if fake_noise is None else NoiseDistribution.of(fake_noise, "fake_noise")
        self.fake_weighting = Weighting.of(fake_weighting, "fake_weighting")
        self.ratio = DensityRatio(density.bounds, density.bins, density.rate)
        self.ratio_warmup, self.gan, self.rates = density.warmup, GANSettings.of(gan, "gan"), rates
        self.discriminator = self._discriminator_of(discriminator)
        self._teacher_to_load = remembered_source(teacher)
        self.save_hyperparameters("student_every", "student_sigma", "ema_decay")
        if generator.schedule is not None:
            self.remember(student_sigma=generator.sigma_max)
        for name in ("divergence", "objective", "noise", "fake_noise", "fake_weighting", "gan", "guidance"):
            self.remember(**{name: getattr(self, name)})
        self.remember(optimizers=rates, ratio=density, sampling_sigmas=list(self.sampling_sigmas), match=self.match)
        self.remember(**{name: described[name] for name in DEFAULTS})
        self.remember(
            teacher=remembered_teacher(loaded, teacher),
            network=network_setting(generator),
            student=initial_student,
            fake_score=None if fake_score is None else remembered(fake),
            discriminator=UNNAMED if isinstance(discriminator, nn.Module) else discriminator,
        )

    def _discriminator_of(self, choice: nn.Module | DiscriminatorSettings | Mapping[str, Any] | None) -> nn.Module:
        if isinstance(choice, nn.Module):
            return choice
        if choice == UNNAMED:
            raise ValueError(
                "discriminator was given as an object, which checkpoints do not hold: give it again, "
                "FDistill.load_from_checkpoint(path, discriminator=...)."
            )
        reads = DiscriminatorSettings.of(choice, "discriminator")
        return FeatureDiscriminator(
            self.teacher if reads.features == "teacher" else self.fake_score, reads.layers, reads.shape
        )

    # --------------------------------------------------------------------------------------------------------- turns

    def student_loss(self, images: Tensor, condition: Condition | None) -> Tensor:
        """The student's scalar loss, on one generated sample per image of the batch."""
        self._modes(student=True)
        noise = self.draw_noise(images, self.noise)
        x = self.generate(noise.start, condition)
        noisy = noise.on(x)
        seen = noisy, noise.sigma, condition
        with torch.set_grad_enabled(self.objective.differentiates_networks):
            x_teacher, x_fake = self.teacher(*seen), self.fake_score(*seen)
        with torch.set_grad_enabled(self.gan.weight > 0 or self.objective.differentiates_ratio):
            logits = self.discriminator(*seen)
        batch = self._weighted(x, noisy, noise.sigma, x_teacher, x_fake, logits)
        losses = self.objective.loss(batch) + self.gan.weight * gan_losses(logits)
        self._log_student(batch, losses, logits)
        return losses.mean()

    def generate(self, start: Tensor, condition: Condition | None) -> Tensor:
        """The student's images as sampling would make them, after the step that ``match`` selects.

        ``"any"`` is the backward simulation of DMD2 (arXiv 2405.14867). All ranks take as many steps.
        """
        x, (sigma, _) = start, generator_start(self.denoiser)
        is_final = self.match == "final"
        for following in self.sampling_sigmas[: None if is_final else self._steps_before()]:
            if is_final and torch.is_grad_enabled():  # recomputed, so that memory holds one step's activations
                images = checkpoint(self.denoiser, x, sigma, condition, use_reentrant=False)
            else:
                with torch.no_grad():
                    images = self.denoiser(x, sigma, condition)
                # It would keep the weights that it has cast without gradients.
                torch.clear_autocast_cache()
            x, sigma = renoised(self.denoiser, images, following, torch.randn_like(images)), following
        return self.denoiser(x, sigma, condition)

    def _steps_before(self) -> int:
        source = torch.Generator().manual_seed(derive_seed(Stream.LOCAL_STEP, int(self.seed) + 1, int(self.iteration)))
        return int(torch.randint(len(self.sampling_sigmas) + 1, (), generator=source))

    def _weighted(
        self, x: Tensor, noisy: Tensor, sigma: Tensor, x_teacher: Tensor, x_fake: Tensor, logits: Tensor
    ) -> StudentBatch:
        """The student's samples with their density ratios, normalised twice."""
        logits = logits if self.objective.differentiates_ratio else logits.detach()
        # A client that is rarely sampled has taken fewer steps than the model.
        of_model = self.global_step // self.student_every if self._trainer and self.is_federated else 0
        divergence = self.divergence if max(self.steps_done, of_model) >= self.ratio_warmup else ReverseKL()
        if divergence.is_unweighted:
            ratio = self.ratio.clipped(logits)
            scale = ratio.new_ones(())
        else:
            if not self._has_checked_batch:
                self._has_checked_batch = True
                self.ratio._warn_of_small_batch(int(self.sum_over_replicas(torch.tensor(len(x), device=x.device))))
            positions = karras_positions(sigma, self.sigma_min, self.sigma_max)
            ratio = self.ratio(logits, positions, self.sum_over_replicas)
            scale = self.ratio.scale_of(divergence.h(ratio), self.sum_over_replicas)
        return StudentBatch(x, noisy, sigma, x_teacher, x_fake, divergence, ratio, scale)

    def others_loss(self, images: Tensor, condition: Condition | None) -> Tensor:
        """The sum of the fake score loss and the discriminator loss, a scalar."""
        self._modes(student=False)
        with torch.no_grad():
            noise = self.draw_noise(images, self.fake_noise)
            x = self.generate(noise.start, condition)
            noisy = noise.on(x)
        of_real = self.draw_noise(images, self.fake_noise)
        discriminator = self._discriminator_losses(noisy, noise.sigma, of_real.on(images), of_real.sigma, condition)
        self.fake_score.train()
        error = pixel_mean((self.fake_score(noisy, noise.sigma, condition) - x).square())
        fake = self.fake_weighting(noise.sigma, self.teacher.sigma_data, self.fake_score.parametrisation) * error
        self._log("loss_fake", fake.mean(), len(x), prog_bar=True)
        self._log("loss_discriminator", discriminator.mean(), len(x))
        return fake.mean() + discriminator.mean()

    def _discriminator_losses(
        self, fake: Tensor, fake_sigma: Tensor, real: Tensor, real_sigma: Tensor, condition: Condition | None
    ) -> Tensor:
        """The loss of each pair of a fake and a real noisy image, ``[B]``."""
        parts, sigmas = [fake, real], [fake_sigma, real_sigma]
        if self.gan.r1_weight:
            parts.append(real + self.gan.r1_scale * torch.randn_like(real))
            sigmas.append(real_sigma)
        seen = torch.cat(parts), torch.cat(sigmas), joined([condition] * len(parts))
        logits = self.discriminator(*seen).chunk(len(parts))
        losses = discriminator_losses(logits[0], logits[1])
        right = torch.cat([logits[0] < 0, logits[1] > 0]).float().mean()
        self._log("discriminator_accuracy", right, len(fake))
        if self.gan.r1_weight:
            losses = losses + self.gan.r1_weight * (logits[1].float() - logits[2].float()).square()
        return losses

    def draw_noise(self, images: Tensor, distribution: NoiseDistribution) -> Noise:
        """The random numbers of one update, from the default generator."""
        _, deviation = generator_start(self.denoiser)
        sigma = distribution.sample(len(images), self.sigma_min, self.sigma_max, images.device)
        return Noise(deviation * torch.randn_like(images), sigma.to(images.dtype), torch.randn_like(images))

    # ------------------------------------------------------------------------------------------------------ training

    def setup(self, stage: str) -> None:
        super().setup(stage)
        self._has_checked_batch = False
        if stage == "fit" and self._teacher_to_load is not None:
            bring_back(self.teacher, self._teacher_to_load)
            self._teacher_to_load = None
        if stage == "fit" and isinstance(self.teacher, GuidedDenoiser):
            self.teacher.no_text()  # is refused now, not at the first step

    def _networks_to_shard(self) -> dict[str, nn.Module]:
        networks = super()._networks_to_shard()
        sharded = {parameter for network in networks.values() for parameter in network.parameters()}
        for part in self.discriminator.modules():
            if not isinstance(part, FeatureDiscriminator) or part.denoiser in (self.teacher, *networks.values()):
                continue
            if not sharded.isdisjoint(part.denoiser.parameters()):
                raise ValueError(
                    "discriminator calls a network of this module through a denoiser of its own, which would not "
                    'gather the sharded weights: pass its settings instead, discriminator={"features": "fake"}.'
                )
        return networks

    def on_save_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        super().on_save_checkpoint(checkpoint)
        checkpoint[DROPOUT_KEY] = self._student_dropout

    def on_load_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        super().on_load_checkpoint(checkpoint)
        self._student_dropout = checkpoint.get(DROPOUT_KEY, True)
        if self._is_match_auto and self.sampling_sigmas:
            self.match = checkpoint.get("hyper_parameters", {}).get("match", "any")  # earlier releases had no other
            self.remember(match=self.match)
        if self._is_start_auto and self.denoiser.schedule is not None:
            self._restore_start(checkpoint.get(MEANING_KEY, {}).get("sigma_max", self.teacher.sigma_max))

    def _restore_start(self, sigma: float) -> None:
        self.denoiser.sigma_max = sigma
        if self.average is not None:
            cast(EDMDenoiser, self.average.module).sigma_max = sigma
        self.sampling_sigmas = levels_of_student(self.denoiser, *self._requested_steps)
        self.remember(student_sigma=sigma, sampling_sigmas=list(self.sampling_sigmas))

    def _modes(self, student: bool) -> None:
        """Whoever is not trained now is in evaluation mode; the fake score is until its own pass begins."""
        self.denoiser.train(student)
        # The fake score and the discriminator must learn the distribution that the student is updated for.
        for layer in self.denoiser.modules():
            if isinstance(layer, (nn.modules.dropout._DropoutNd, nn.MultiheadAttention)):
                layer.train(student and self._student_dropout)
        self.fake_score.eval()
        self.discriminator.train(not student)

    def configure_optimizers(self) -> OptimizerLRScheduler:
        rates = self.rates
        settings = {"lr": rates.lr, "betas": rates.betas, "weight_decay": rates.weight_decay}
        others = [
            {"params": [*self.fake_score.parameters()], "lr": rates.fake_lr or rates.lr},
            {"params": [*self.discriminator.parameters()], "lr": rates.discriminator_lr or rates.lr},
        ]
        return [AdamW(self.denoiser.parameters(), **settings), AdamW(others, **settings)]  # type: ignore[arg-type]

    # ------------------------------------------------------------------------------------------- sampling and logging

    def draw(
        self,
        denoiser: EDMDenoiser,
        noise: Tensor,
        condition: Condition | None,
        steps: int | None,
        source: torch.Generator,
    ) -> Tensor:
        if self.match == "final" and steps is not None and 0 < steps < self.default_steps:
            rank_zero_warn(
                f"steps={steps} gives intermediate samples of a student that is trained for {self.default_steps} "
                "steps. Take all of them, or train with match='any'."
            )
        return super().draw(denoiser, noise, condition, steps, source)

    @torch.no_grad()
    def _log_student(self, batch: StudentBatch, losses: Tensor, logits: Tensor) -> None:
        size, h = len(losses), batch.divergence.h(batch.ratio)
        self.last_step = StepRecord(
            sigma=batch.sigma, loss=losses.detach(), log_ratio=logits.detach().float(), weight=batch.h.detach()
        )
        self._log("loss_student", losses.mean(), size, prog_bar=True)
        self._log("h_min", h.min(), size)
        self._log("h_mean", h.mean(), size)
        self._log("h_max", h.max(), size)
        self._log("effective_samples", h.sum() ** 2 / h.square().sum(), size)
        self._log("ratio_clipped", self.ratio.clipped_fraction, size)
        self._log("score_gap", (batch.teacher - batch.fake).abs().mean(), size)

    def _log(self, name: str, value: Tensor, size: int, prog_bar: bool = False) -> None:
        self.log(f"train/{name}", value.detach(), on_step=False, on_epoch=True, prog_bar=prog_bar, batch_size=size)
