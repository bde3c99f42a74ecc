"""A diffusion model that is guided in one evaluation instead of two.

Shapes: B = samples, C, H, W = channels, height and width of an image, S = steps of a sampler.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import pairwise
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import AdamW

from lightning_fed._lightning import OptimizerLRScheduler
from lightning_fed.checks import check_counts, check_numbers, check_pairs
from lightning_fed.modules.diffusion.denoisers.conditions import Condition, joined
from lightning_fed.modules.diffusion.denoisers.denoiser import EDMDenoiser, like_images
from lightning_fed.modules.diffusion.denoisers.guidance import Guidance
from lightning_fed.modules.diffusion.denoisers.parametrisations import Parametrisation
from lightning_fed.modules.diffusion.denoisers.sampling import euler, euler_start, euler_step
from lightning_fed.modules.diffusion.diffusion_module import Batch, StepRecord
from lightning_fed.modules.diffusion.generators.taught_generator import TaughtGenerator
from lightning_fed.modules.diffusion.pipelines import PipelineCalls


class GuidanceDistillation(TaughtGenerator):
    """AGD (Jensen, Sadat 2025, arXiv 2503.07274): a copy of the teacher, or an adapter on it, learns to be guided.

    The student learns the teacher's noise estimates along its guided sampling trajectories:
    ``mean |e_student(x; sigma) - e_guided(x; sigma)|^2``. A rectified flow learns its velocities instead, because the
    noise estimate is uninformative at time 1. Only the labels or texts and the batch size of the training data are
    used.

    The guidance scale is fixed, whereas the authors' adapter takes it as an input and learns scales from 1 to 6. To
    train a LoRA adapter, pass a ``network`` that has one; it can be merged for export. The result can teach a one-step
    student at half the cost of a guided teacher.

    Logged: ``train/loss``, and ``val/loss`` with noise that is the same in every epoch.

    Args:
        teacher: any source that ``load_denoiser`` accepts. It is not saved in checkpoints or needed for sampling.
        guidance: guidance to distil, such as ``{"name": "cfg", "scale": 4.0}``; see
            :class:`~lightning_fed.modules.diffusion.Guidance`.
        network: initial network; None copies the teacher's network.
        sigma_data: standard deviation of the data. None uses the loaded model's value, or 0.5.
        sigma_min: smallest noise level. None uses the loaded model's value, or 0.002.
        sigma_max: largest noise level. None uses the loaded model's value, or 80.
        parametrisation: prediction type of the network. None uses the loaded model's value, or ``"edm"``.
        sampling_steps: number of Euler steps S, in training and by default for samples. A step of training evaluates
            the student on ``S B`` images at once.
        lr: learning rate of AdamW without weight decay, 1e-4 in the paper.
        betas: beta coefficients of AdamW.
        ema_decay: decay of the moving average of the weights; see :class:`DiffusionModule`.

    Shapes:
        batches are (images ``[B, C, H, W]`` in [-1, 1], labels int64 ``[B]``), or with embeddings of texts.

    Raises:
        ValueError: if an argument is out of range, or the teacher cannot be guided.
    """

    is_one_step_generator = False

    def __init__(
        self,
        teacher: str | Path | nn.Module,
        guidance: Guidance | Mapping[str, Any],
        network: nn.Module | dict[str, Any] | str | Path | None = None,
        sigma_data: float | None = None,
        sigma_min: float | None = None,
        sigma_max: float | None = None,
        parametrisation: Parametrisation | None = None,
        sampling_steps: int = 18,
        lr: float = 1e-4,
        betas: tuple[float, float] = (0.9, 0.999),
        ema_decay: float | None = 0.999,
    ) -> None:
        check_counts(sampling_steps=sampling_steps)
        check_numbers("[0, inf)", lr=lr)
        check_pairs("[0, 1)", betas=betas)
        levels = {"sigma_data": sigma_data, "sigma_min": sigma_min, "sigma_max": sigma_max}
        super().__init__(network, teacher, levels, parametrisation, False, (), ema_decay, guidance)
        self.sampling_steps, self.lr, self.betas = sampling_steps, lr, betas
        self.save_hyperparameters("sampling_steps", "lr", "betas", "ema_decay")
        self.remember_networks()

    def training_step(self, batch: Batch, batch_idx: int) -> Tensor:
        images, condition = self.images_and_condition(batch)
        loss, sigma = self.loss(torch.randn_like(images), condition)
        self.last_step = StepRecord(sigma=sigma, loss=loss.detach())
        self.log("train/loss", loss.mean(), on_step=False, on_epoch=True, prog_bar=True, batch_size=len(images))
        return loss.mean()

    def validation_step(self, batch: Batch, batch_idx: int) -> None:
        images, condition = self.images_and_condition(batch)
        with self.same_noise(batch_idx):
            loss, _ = self.loss(torch.randn_like(images), condition, self.generator)
        self.log("val/loss", loss.mean(), on_step=False, on_epoch=True, sync_dist=True, batch_size=len(images))

    def loss(
        self, noise: Tensor, condition: Condition | None, denoiser: EDMDenoiser | None = None
    ) -> tuple[Tensor, Tensor]:
        """The squared error at each point of the teacher's trajectories, and their noise levels, ``[S B]``."""
        assert self.teacher is not None
        x, sigmas = euler_start(self.teacher, noise, self.sampling_steps)
        points, estimates = [], []
        with torch.no_grad():
            for sigma, following in pairwise(sigmas):
                points.append(x)
                estimates.append(self.teacher(x, sigma, condition))
                x = euler_step(x, estimates[-1], sigma, following)
        levels = torch.tensor(sigmas[:-1], device=x.device).repeat_interleave(len(noise)).to(x)
        estimate = (denoiser or self.denoiser)(torch.cat(points), levels, joined([condition] * len(points)))
        # Of an image by the change of the noise or the velocity that it goes with.
        unit = levels / (1 + levels) if self.teacher.parametrisation == "flow" else levels
        error = (estimate - torch.cat(estimates)) / like_images(unit, estimate)
        return error.square().flatten(1).mean(dim=1), levels

    def draw(
        self,
        denoiser: EDMDenoiser,
        noise: Tensor,
        condition: Condition | None,
        steps: int | None,
        source: torch.Generator,
    ) -> Tensor:
        return euler(denoiser, noise, condition, self.sampling_steps if steps is None else steps)

    def pipeline_calls(self) -> PipelineCalls:
        return {self.sampling_steps: {"num_inference_steps": self.sampling_steps}}

    def configure_optimizers(self) -> OptimizerLRScheduler:
        return AdamW(self.denoiser.parameters(), lr=self.lr, betas=self.betas, weight_decay=0.0)
