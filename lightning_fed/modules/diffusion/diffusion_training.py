"""Training of a diffusion model from scratch: the teacher of all distillation."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Literal

import torch
from torch import Tensor, nn
from torch.optim import Adam
from torch.optim.lr_scheduler import LambdaLR

from lightning_fed._lightning import OptimizerLRScheduler
from lightning_fed.checks import check_choice, check_counts, check_flags, check_numbers, check_pairs, given
from lightning_fed.compat.api.deprecation import renamed
from lightning_fed.federation.strategy import FederatedStrategy
from lightning_fed.modules.diffusion.denoisers.conditions import Condition, drop_labels, network_config
from lightning_fed.modules.diffusion.denoisers.contrastive_flow import CorrectedGuidedDenoiser, images_of_others
from lightning_fed.modules.diffusion.denoisers.denoiser import EDMDenoiser, like_images
from lightning_fed.modules.diffusion.denoisers.gaussian_start import GaussianStart
from lightning_fed.modules.diffusion.denoisers.guidance import Guidance, GuidedDenoiser
from lightning_fed.modules.diffusion.denoisers.noise import LogNormal, NoiseDistribution, Weighting, heavy_tailed
from lightning_fed.modules.diffusion.denoisers.parametrisations import DDPM, Parametrisation
from lightning_fed.modules.diffusion.denoisers.sampling import euler, heun
from lightning_fed.modules.diffusion.diffusion_module import Batch, DiffusionModule, StepRecord
from lightning_fed.modules.diffusion.pipelines import PipelineCalls
from lightning_fed.modules.diffusion.pretrained import load_denoiser, network_setting


class DiffusionTraining(DiffusionModule):
    """Denoising training of Karras et al. 2022 (EDM, arXiv 2206.00364, eq. 2 and 8, table 1), and flow matching.

    ``E[ weight(sigma) mean ||D(x + sigma eps; sigma) - x||^2 ]`` with the denoiser of
    :class:`~lightning_fed.modules.diffusion.EDMDenoiser`. With ``parametrisation="flow"`` this is the loss of a
    rectified flow (Liu et al. 2022, arXiv 2209.03003), ``E[ mean ||v(x_t, t) - (eps - x)||^2 ]``. Logged:
    ``train/loss``, and ``val/loss`` with noise that is the same in every epoch.

    Samples are drawn by Heun's method, which diffusers does not have for these models: the exported pipeline uses
    Euler's, and draws the same images as this module with ``sampler="euler"``.

    Args:
        network: a diffusers model, its configuration (``{"_class_name": "UNet2DModel", ...}``), or a folder, hub name
            or checkpoint to start from; see :func:`~lightning_fed.modules.diffusion.load_denoiser`.
        sigma_data: standard deviation of the data. None uses the loaded model's value, or 0.5.
        sigma_min: smallest noise level of sampling. None uses the loaded model's value, or 0.002.
        sigma_max: largest noise level. None uses the loaded model's value, or 80.
        parametrisation: what the network predicts, see :class:`~lightning_fed.modules.diffusion.EDMDenoiser`. None uses
            the loaded model's value, or ``"edm"``. ``"flow"`` is for a rectified flow. A teacher of consistency
            distillation that is to be exported with several steps needs ``"consistency"``.
        noise: the distribution of noise levels. None uses EDM's ``LogNormal(-1.2, 1.2)``; for a rectified flow
            ``LogNormal(0, 1)``, with which its time is logit-normal; for parametrisations of DDPM a log-normal with the
            mean and standard deviation of its steps.
        weighting: weighting of the squared error by noise level.
        lr: learning rate of Adam; 1e-3 for CIFAR-10 and 1e-4 for ImageNet-64 in EDM.
        betas: beta coefficients of Adam.
        warmup_steps: steps over which the learning rate rises from 0; the papers use 10 million images.
        ema_decay: decay of the moving average of the weights; see :class:`DiffusionModule`; 0.9999 is a half-life of
            6,900 steps.
        sampling_steps: number of sampling steps, 18 in EDM for CIFAR-10.
        sampler: ``"heun"`` (two network evaluations per step, except the last) or ``"euler"`` (one).
        label_dropout: probability of dropping an image's label, typically 0.1, so that the model can be guided. The
            last of a U-Net's ``num_class_embeds`` is then the null class. None uses 0.1 for a DiT, which always has a
            null class, and 0 for others.
        noisy_data: whether the last entry of a batch is the standard deviation ``[B]`` of the noise that each image
            already contains, 0 for a clean one (Daras et al. 2024, arXiv 2411.02780). Noisy images then train the
            larger noise levels, and samples are clean, if some of the images are.
        contrast: lambda of contrastive flow matching (Stoica et al. 2025, arXiv 2506.05350), 0.05 there; 0 for none.
            For a rectified flow only. Guided samples are corrected for its bias using the mean of the images seen in
            training.
        augmented_dimensions: D of PFGM++, whose noise has heavier tails, 128 or 2,048 in its paper; None for normal
            noise. Such a model cannot be distilled or exported, since both require Gaussian noise.
        guidance: guidance for sampling, such as ``{"name": "cfg", "scale": 2.0}``, or one of
            :class:`~lightning_fed.modules.diffusion.Guidance`; None disables it. A guided model cannot be exported.

    Attributes:
        start: a :class:`~lightning_fed.modules.diffusion.GaussianStart`, with which samples are drawn in fewer
            evaluations; None by default, and in new modules.
        time_embedding: deprecated, use ``parametrisation``.

    Shapes:
        batches are images ``[B, C, H, W]`` in [-1, 1], or (images, labels int64 ``[B]``); with ``noisy_data`` (images,
        deviations ``[B]``) or (images, labels, deviations).

    Raises:
        ValueError: if an argument is out of range or conflicts with the loaded model.
    """

    mean_image: Tensor
    batches_seen: Tensor

    def __init__(
        self,
        network: nn.Module | dict[str, Any] | str,
        sigma_data: float | None = None,
        sigma_min: float | None = None,
        sigma_max: float | None = None,
        parametrisation: Parametrisation | None = None,
        noise: NoiseDistribution | str | Mapping[str, Any] | None = None,
        weighting: Weighting | str | Mapping[str, Any] = "edm",
        lr: float = 1e-3,
        betas: tuple[float, float] = (0.9, 0.999),
        warmup_steps: int = 0,
        ema_decay: float | None = 0.9999,
        sampling_steps: int = 18,
        sampler: Literal["heun", "euler"] = "heun",
        label_dropout: float | None = None,
        noisy_data: bool = False,
        contrast: float = 0.0,
        augmented_dimensions: int | None = None,
        guidance: Guidance | Mapping[str, Any] | None = None,
        *,
        time_embedding: Parametrisation | None = None,
    ) -> None:
        parametrisation = renamed("time_embedding", time_embedding, "parametrisation", parametrisation)
        denoiser = load_denoiser(
            network,
            sigma_data=sigma_data,
            sigma_min=sigma_min,
            sigma_max=sigma_max,
            parametrisation=parametrisation,
            boundary=False,
        )
        if label_dropout is None:
            label_dropout = 0.1 if network_config(denoiser.network).get("num_embeds_ada_norm") else 0.0
        check_numbers("[0, 1)", label_dropout=label_dropout)
        if label_dropout:
            denoiser.learn_no_class()
        super().__init__(denoiser, ema_decay)
        check_counts(sampling_steps=sampling_steps)
        check_counts(0, warmup_steps=warmup_steps)
        check_choice("sampler", sampler, "heun", "euler")
        check_numbers("[0, inf)", lr=lr)
        check_pairs("[0, 1)", betas=betas)
        self.noise = NoiseDistribution.of(usual_noise(denoiser) if noise is None else noise, "noise")
        self.weighting = Weighting.of(weighting, "weighting")
        self.lr, self.betas, self.warmup_steps = lr, betas, warmup_steps
        self.sampling_steps, self.sampler = sampling_steps, sampler
        check_flags(noisy_data=noisy_data)
        if noisy_data and contrast:
            raise ValueError(
                "noisy_data with contrast is not supported, because the target velocity of a noisy image is unknown. "
                "Remove one of them."
            )
        check_counts(**given(augmented_dimensions=augmented_dimensions))
        if noisy_data and augmented_dimensions:
            raise ValueError(
                "noisy_data with augmented_dimensions is not supported, because the images already contain Gaussian "
                "noise. Remove one of them."
            )
        self.denoiser.augmented_dimensions = augmented_dimensions
        self.start: GaussianStart | None = None
        self.label_dropout, self.noisy_data = label_dropout, noisy_data
        self.contrast = contrast
        self._prepare_contrast()
        self.guidance = None if guidance is None else Guidance.of(guidance, "guidance")
        if self.guidance is not None:
            GuidedDenoiser(denoiser, self.guidance)  # refuses what cannot be guided
            if sampler == "heun" and self.guidance.new_memory() is not None:
                raise ValueError(
                    "guidance with momentum requires one evaluation per step, but sampler='heun' takes two: use "
                    "sampler='euler'."
                )
        self.save_hyperparameters(ignore=["network", "noise", "weighting", "guidance"])
        self.remember(
            network=network_setting(denoiser), noise=self.noise, weighting=self.weighting, guidance=self.guidance
        )
        self.remember(**{key: value for key, value in denoiser.settings.items() if key != "boundary"})

    def setup(self, stage: str) -> None:
        super().setup(stage)
        strategy = self.trainer.strategy
        if not (stage == "fit" and self.warmup_steps and isinstance(strategy, FederatedStrategy)):
            return
        if strategy.layout.num_clients > strategy.layout.num_hosts:
            raise ValueError(
                f"warmup_steps={self.warmup_steps}: clients that share a rank take different numbers of steps, and "
                "have one learning rate. Use warmup_steps=0, or a rank for each client."
            )

    def _look(self, images: Tensor) -> None:
        if not self.noisy_data:  # which lie anywhere
            super()._look(images)

    def _prepare_contrast(self) -> None:
        check_numbers("[0, 1)", contrast=self.contrast)
        if not self.contrast:
            return
        if self.denoiser.parametrisation != "flow":
            raise ValueError(
                f"contrast={self.contrast} with parametrisation={self.denoiser.parametrisation!r}: contrastive flow "
                "matching is for velocities. Use parametrisation='flow', or contrast=0."
            )
        if self.denoiser.sample_shape is None:
            raise ValueError(
                f"contrast={self.contrast} needs a network whose configuration has sample_size and in_channels."
            )
        self.register_buffer("mean_image", torch.zeros(self.denoiser.sample_shape))
        self.register_buffer("batches_seen", torch.zeros((), dtype=torch.int64))

    def training_step(self, batch: Batch, batch_idx: int) -> Tensor:
        batch, held = self._without_noise_levels(batch)
        images, condition = self.images_and_condition(batch)
        if self.contrast:
            self.batches_seen += 1
            self.mean_image += (images.mean(dim=0) - self.mean_image) / self.batches_seen
        condition = drop_labels(condition, self.label_dropout, self.denoiser.no_class)
        sigma = self._noise_levels(len(images))
        loss = self.loss(images, sigma, self._noise(torch.randn_like(images)), condition, held=held)
        self.last_step = StepRecord(sigma=sigma, loss=loss.detach())
        self.log("train/loss", loss.mean(), on_step=False, on_epoch=True, prog_bar=True, batch_size=len(images))
        return loss.mean()

    def validation_step(self, batch: Batch, batch_idx: int) -> None:
        batch, held = self._without_noise_levels(batch)
        images, condition = self.images_and_condition(batch)
        with self.same_noise(batch_idx):
            sigma, noise = self._noise_levels(len(images)), self._noise(torch.randn_like(images))
        loss = self.loss(images, sigma, noise, condition, self.generator, held).mean()
        self.log("val/loss", loss, on_step=False, on_epoch=True, prog_bar=True, sync_dist=True, batch_size=len(images))

    def loss(
        self,
        images: Tensor,
        sigma: Tensor,
        noise: Tensor,
        condition: Condition | None = None,
        denoiser: EDMDenoiser | None = None,
        held: Tensor | None = None,
    ) -> Tensor:
        """The weighted squared error of each image, a mean over its pixels, ``[B]``.

        Args:
            images: ``[B, C, H, W]``.
            sigma: standard deviation ``[B]`` of the noise that is added.
            noise: noise of unit variance, shaped like the images.
            condition: class labels or text embeddings of the images.
            denoiser: the denoiser to evaluate. None uses the trained one.
            held: standard deviation ``[B]`` of the noise that images hold already; None for clean ones.
        """
        denoiser = denoiser or self.denoiser
        noisy = images + like_images(sigma, images) * noise
        if held is not None:
            sigma = (sigma**2 + held**2).sqrt()
        estimate = denoiser(noisy, sigma, condition)
        if held is not None:
            # The expected image as it was given, with its noise, which is between the clean one and the noisier one.
            share = like_images((held / sigma) ** 2, images)
            estimate = share * noisy + (1 - share) * estimate
        error = (estimate - images).square()
        if self.contrast:
            error = error - self.contrast * (estimate - images_of_others(images, noise, sigma)).square()
        return self.weighting(sigma, denoiser.sigma_data, denoiser.parametrisation) * error.flatten(1).mean(dim=1)

    def _without_noise_levels(self, batch: Batch) -> tuple[Batch, Tensor | None]:
        """A batch, and the deviations of the noise in its images, if it tells them."""
        if not self.noisy_data:
            return batch, None
        *parts, held = (batch,) if isinstance(batch, Tensor) else batch
        size = len(parts[0]) if parts else None
        if not isinstance(held, Tensor) or held.shape != (size,) or not held.is_floating_point():
            raise ValueError(
                "noisy_data: the last entry of a batch must be the standard deviation of the noise in each image, as "
                "floats [B], with 0 for clean images."
            )
        return parts, held

    def _noise_levels(self, size: int) -> Tensor:
        return self.noise.sample(size, self.denoiser.sigma_min, self.denoiser.sigma_max, self.device)

    def _noise(self, normal: Tensor, source: torch.Generator | None = None) -> Tensor:
        dimensions = self.denoiser.augmented_dimensions
        return normal if dimensions is None else heavy_tailed(normal, dimensions, source)

    def draw(
        self,
        denoiser: EDMDenoiser,
        noise: Tensor,
        condition: Condition | None,
        steps: int | None,
        source: torch.Generator,
    ) -> Tensor:
        if self.guidance is not None and self.contrast:
            denoiser = CorrectedGuidedDenoiser(denoiser, self.guidance, self.contrast, self.mean_image).eval()
        elif self.guidance is not None:
            denoiser = GuidedDenoiser(denoiser, self.guidance).eval()
        if self.start is not None and condition is not None:
            raise ValueError(
                "module.start fits one Gaussian to all images and does not support conditional networks: set "
                "module.start = None."
            )
        solve, noise = heun if self.sampler == "heun" else euler, self._noise(noise, source)
        return solve(denoiser, noise, condition, self.sampling_steps if steps is None else steps, self.start)

    def to_export(self, average: bool) -> EDMDenoiser:
        if self.guidance is not None:
            raise ValueError(
                f"guidance={self.guidance} cannot be exported to a pipeline. Set module.guidance = None to export the "
                "model. Text-to-image pipelines accept guidance_scale when called."
            )
        if (dimensions := self.denoiser.augmented_dimensions) is not None:
            raise ValueError(
                f"augmented_dimensions={dimensions}: pipelines start from Gaussian noise, which this network was not "
                "trained on. Generate images with module.sample()."
            )
        if self.start is not None:
            raise ValueError(
                "module.start cannot be exported, because pipelines start from pure noise: set module.start = None."
            )
        return super().to_export(average)

    def pipeline_calls(self) -> PipelineCalls:
        """The pipeline call with one Euler step per network evaluation of the module's sampler."""
        steps = self.sampling_steps if self.sampler == "euler" else 2 * self.sampling_steps - 1
        return {steps: {"num_inference_steps": steps}}

    def configure_optimizers(self) -> OptimizerLRScheduler:
        optimizer = Adam(self.denoiser.parameters(), lr=self.lr, betas=self.betas)
        if not self.warmup_steps:
            return optimizer
        scheduler = LambdaLR(optimizer, lambda step: min(1.0, (step + 1) / self.warmup_steps))
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": scheduler, "interval": "step"}}


def usual_noise(denoiser: EDMDenoiser) -> LogNormal:
    """The noise levels that a network of this parametrisation is trained with, unless one says otherwise."""
    if denoiser.parametrisation == "flow":
        return LogNormal(0.0, 1.0)
    if denoiser.parametrisation in DDPM:
        steps = denoiser.betas.sigmas().log()
        return LogNormal(float(steps.mean()), float(steps.std()))
    return LogNormal()
