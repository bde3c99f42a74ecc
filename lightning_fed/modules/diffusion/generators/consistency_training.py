"""Consistency models: one-step generators, trained from data alone or distilled from a diffusion model."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import RAdam

from lightning_fed._lightning import OptimizerLRScheduler, rank_zero_warn
from lightning_fed.checks import check_counts, check_numbers, check_pairs, given
from lightning_fed.compat.api.deprecation import renamed
from lightning_fed.modules.diffusion.denoisers.conditions import Condition
from lightning_fed.modules.diffusion.denoisers.denoiser import EDMDenoiser, like_images
from lightning_fed.modules.diffusion.denoisers.guidance import Guidance
from lightning_fed.modules.diffusion.denoisers.parametrisations import Parametrisation
from lightning_fed.modules.diffusion.denoisers.sampling import flow_step
from lightning_fed.modules.diffusion.diffusion_module import Batch, StepRecord
from lightning_fed.modules.diffusion.generators.noise_pairs import EasyPairs, NoisePair, NoisePairs
from lightning_fed.modules.diffusion.generators.taught_generator import TaughtGenerator

HUBER_SCALE = 0.00054  # of iCT: c = 0.00054 sqrt(numbers of an image)


class ConsistencyTraining(TaughtGenerator):
    """Improved consistency training (Song, Dhariwal 2023, arXiv 2310.14189), distillation, and easy consistency tuning.

    The model f maps every point of the probability flow's trajectory to its end, the image; at ``sigma_min`` it is the
    identity, exactly. For an image x, one noise z, and two noise levels a < b that ``pairs`` draws::

        estimate = f(x + b z; b)
        target   = f(x + a z; a)                without gradient
        loss     = weight (sqrt(||estimate - target||^2 + huber_c^2) - huber_c)

        weight   = 1 / (b - a), or 1 for "fixed" pairs
        with a teacher, its Heun step from x + b z down to a replaces x + a z

    The target has the same weights (no moving average) and the same dropout mask. Logged: ``train/loss``,
    ``train/discretization_steps`` (the levels N(k) of the grid), and ``val/loss`` with the finest pairs and noise that
    is the same in every epoch.

    ======================================== =============================================================
    what                                     settings
    ======================================== =============================================================
    improved consistency training            the defaults, with a ``network``
    consistency distillation                 ``teacher``, ``pairs="fixed"`` or ``"doubling"``
    easy consistency tuning                  ``network`` of a diffusion model, ``pairs="easy"``, ``huber_c=0``
    ======================================== =============================================================

    Args:
        network: a diffusers model, its configuration, or a folder, hub name or checkpoint to start from; see
            :func:`~lightning_fed.modules.diffusion.load_denoiser`. None copies the teacher's network.
        teacher: teacher for consistency distillation (Song et al. 2023, arXiv 2303.01469, algorithm 2), any source that
            ``load_denoiser`` accepts: the target's point is one step of Heun's method on its probability flow from b to
            a. It is not saved in checkpoints or needed for sampling; training reloads it from its source.
        sigma_data: standard deviation of the data. None uses the loaded model's value, or 0.5.
        sigma_min: smallest noise level. None uses the loaded model's value, or 0.002.
        sigma_max: largest noise level. None uses the loaded model's value, or 80.
        parametrisation: prediction type, which must be that of the network that training starts from. One with
            ``"edm"`` cannot be exported: diffusers supports consistency models with ``"consistency"`` only.
        pairs: schedule of noise level pairs: ``"doubling"``, ``"fixed"``, ``"easy"``, or one of
            :class:`~lightning_fed.modules.diffusion.NoisePairs`.
        huber_c: constant c of the pseudo-Huber distance. None uses ``0.00054 sqrt(C H W)``. 0 is the norm.
        total_steps: number of optimizer steps K over which the pairs become finer. None uses the Trainer's planned
            steps.
        lr: learning rate of RAdam, constant, without weight decay.
        betas: beta coefficients of RAdam.
        ema_decay: decay of the moving average of the weights; see :class:`DiffusionModule`. 0.99993 is for CIFAR-10,
            0.99997 for ImageNet-64.
        sampling_sigmas: noise levels of the second and further steps of sampling, decreasing. 0.821 is the one for
            CIFAR-10, 1.526 for ImageNet-64. The nearest levels of the exported pipeline are taken, 2 % apart or less.
            Samples are drawn in one step unless more are asked for.
        guidance: guidance for the teacher, which must be text-conditional or class-conditional with a null class. For
            example, ``{"name": "cfg", "scale": 2.0}``; see :class:`~lightning_fed.modules.diffusion.Guidance`.
        time_embedding: deprecated, use ``parametrisation``.

    Shapes:
        batches are images ``[B, C, H, W]`` in [-1, 1], or (images, labels int64 ``[B]``).

    Raises:
        ValueError: if an argument is out of range or conflicts with the loaded model; when a fit begins, if its teacher
            cannot be loaded or is incompatible, or its length is unknown and ``total_steps`` is not given.
    """

    def __init__(
        self,
        network: nn.Module | dict[str, Any] | str | Path | None = None,
        teacher: str | Path | nn.Module | None = None,
        sigma_data: float | None = None,
        sigma_min: float | None = None,
        sigma_max: float | None = None,
        parametrisation: Parametrisation = "consistency",
        pairs: NoisePairs | str | Mapping[str, Any] = "doubling",
        huber_c: float | None = None,
        total_steps: int | None = None,
        lr: float = 1e-4,
        betas: tuple[float, float] = (0.9, 0.999),
        ema_decay: float | None = 0.99993,
        sampling_sigmas: Sequence[float] = (0.821,),
        guidance: Guidance | Mapping[str, Any] | None = None,
        *,
        time_embedding: Parametrisation | None = None,
    ) -> None:
        parametrisation = renamed("time_embedding", time_embedding, "parametrisation", parametrisation)
        levels = {"sigma_data": sigma_data, "sigma_min": sigma_min, "sigma_max": sigma_max}
        super().__init__(network, teacher, levels, parametrisation, True, sampling_sigmas, ema_decay, guidance)
        self.pairs = NoisePairs.of(pairs, "pairs")
        self.huber_c, self.total_steps = huber_c, total_steps
        self.lr, self.betas = lr, betas
        self._planned_steps: int | None = None  # Lightning's finders of settings train before a fit starts
        self._check_settings()
        self.save_hyperparameters(ignore=["network", "teacher", "guidance", "pairs", "sampling_sigmas"])
        self.remember_networks()
        self.remember(pairs=self.pairs)

    def _check_settings(self) -> None:
        check_numbers("[0, inf)", lr=self.lr)
        check_pairs("[0, 1)", betas=self.betas)
        check_counts(**given(total_steps=self.total_steps))
        check_numbers(**given(huber_c=self.huber_c))
        if self.huber_c is not None and self.huber_c < 0:
            raise ValueError(f"huber_c={self.huber_c} must not be negative; 0 is the norm, None the paper's value.")
        if self.is_taught and isinstance(self.pairs, EasyPairs):
            raise ValueError(
                "pairs='easy' with a teacher: easy consistency tuning starts from a diffusion model and then has no "
                "teacher. Pass it as network, or use pairs='fixed' or 'doubling'."
            )

    def on_fit_start(self) -> None:
        super().on_fit_start()
        if self.teacher is None and self.trainer.precision.startswith("bf16"):
            rank_zero_warn(
                "The loss is a difference of two close outputs, which bfloat16 can distort on fine discretizations. "
                "If late training degrades, use precision='32-true', or '16-mixed' on a GPU."
            )
        self._planned_steps = self._plan()

    def _plan(self) -> int:
        """K.

        Raises:
            ValueError: if nobody knows.
        """
        planned = self.trainer.estimated_stepping_batches if self.total_steps is None else self.total_steps
        if math.isinf(planned) or planned < 1:
            raise ValueError(
                "total_steps=None, but the Trainer has neither max_steps nor max_epochs, or the data has no length: "
                "set total_steps to the length of the discretization schedule in optimizer steps."
            )
        return int(planned)

    def training_step(self, batch: Batch, batch_idx: int) -> Tensor:
        images, condition = self.images_and_condition(batch)
        resolution = self.pairs.resolution(self.steps_done, self._planned_steps or self._plan())
        pair = self._draw_pairs(images, resolution)
        loss = self.loss(images, pair, torch.randn_like(images), condition)
        self.last_step = StepRecord(sigma=pair.upper, loss=loss.detach())
        self.log("train/loss", loss.mean(), on_step=False, on_epoch=True, prog_bar=True, batch_size=len(images))
        self.log("train/discretization_steps", float(resolution), on_step=True, on_epoch=False, batch_size=len(images))
        return loss.mean()

    def validation_step(self, batch: Batch, batch_idx: int) -> None:
        images, condition = self.images_and_condition(batch)
        with self.same_noise(batch_idx):
            pair, noise = self._draw_pairs(images, self.pairs.finest), torch.randn_like(images)
        loss = self.loss(images, pair, noise, condition, self.generator).mean()
        self.log("val/loss", loss, on_step=False, on_epoch=True, prog_bar=True, sync_dist=True, batch_size=len(images))

    def loss(
        self,
        images: Tensor,
        pair: NoisePair,
        noise: Tensor,
        condition: Condition | None = None,
        denoiser: EDMDenoiser | None = None,
    ) -> Tensor:
        """The weighted distance of each image's two estimates, ``[B]``; it has a gradient at the upper level only."""
        f = denoiser or self.denoiser
        a, b = (like_images(level, images) for level in (pair.lower, pair.upper))
        upper_point, lower_point = images + b * noise, images + a * noise
        if self.teacher is not None:
            with torch.no_grad():
                lower_point = flow_step(self.teacher, upper_point, pair.upper, pair.lower, condition)
        masks = random_state(images.device)
        # The trained pass comes first: autocast would keep the weights that it casts without gradients.
        estimate = f(upper_point, pair.upper, condition)
        with torch.no_grad(), replayed(masks, images.device):
            # Where a is 0, f is the identity at sigma_min: the target is the image.
            target = f(lower_point, pair.lower.clamp(min=f.sigma_min), condition)
        c = HUBER_SCALE * math.sqrt(images[0].numel()) if self.huber_c is None else self.huber_c
        return pair.weight * pseudo_huber(estimate, target, c)

    def _draw_pairs(self, images: Tensor, resolution: int) -> NoisePair:
        like = images.new_empty(0, dtype=torch.promote_types(images.dtype, torch.float32))
        return self.pairs.draw(len(images), resolution, self.denoiser.sigma_min, self.denoiser.sigma_max, like)

    def configure_optimizers(self) -> OptimizerLRScheduler:
        return RAdam(self.denoiser.parameters(), lr=self.lr, betas=self.betas)


def pseudo_huber(estimate: Tensor, target: Tensor, c: float) -> Tensor:
    """``sqrt(e + c^2) - c`` with e the squared distance of two samples, over all their numbers; ``[B]``.

    As a quotient: the difference is 0 in float32 long before e is.
    """
    e = (estimate - target).square().flatten(1).sum(dim=1)
    # For c = 0 the root has no gradient at 0.
    return e / ((e + c**2).clamp(min=torch.finfo(e.dtype).tiny).sqrt() + c)


def random_state(device: torch.device) -> tuple[Tensor, Tensor | None]:
    """The states of the default generators of the CPU and of a CUDA device."""
    return torch.get_rng_state(), torch.cuda.get_rng_state(device) if device.type == "cuda" else None


@contextmanager
def replayed(state: tuple[Tensor, Tensor | None], device: torch.device) -> Iterator[None]:
    """Inside, random numbers are again those after ``state``; afterwards they go on as if nothing had been drawn."""
    cpu, cuda = state
    with torch.random.fork_rng([device] if cuda is not None else []):
        torch.set_rng_state(cpu)
        if cuda is not None:
            torch.cuda.set_rng_state(cuda, device)
        yield
