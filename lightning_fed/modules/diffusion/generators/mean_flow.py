"""Mean flows: generators of one step or a few, trained from data alone by the average velocity between two times.

Shapes: B = samples, C, H, W = channels, height and width of an image.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn
from torch.optim import Adam

from lightning_fed._lightning import OptimizerLRScheduler
from lightning_fed.checks import check_numbers, check_pairs
from lightning_fed.modules.diffusion.denoisers.adapters import merged_copy
from lightning_fed.modules.diffusion.denoisers.conditions import Condition, drop_labels, network_config
from lightning_fed.modules.diffusion.denoisers.denoiser import EDMDenoiser, like_images
from lightning_fed.modules.diffusion.denoisers.noise import LogNormal, NoiseDistribution
from lightning_fed.modules.diffusion.diffusion_module import CLASS_KEY, Batch, DiffusionModule, StepRecord
from lightning_fed.modules.diffusion.generators.derivatives import check_forward_mode, derivative_along
from lightning_fed.modules.diffusion.pretrained import load_denoiser, network_setting, read_checkpoint

if TYPE_CHECKING:
    import diffusers

CLASSES = "num_class_embeds"


class DurationAndClass(nn.Module):
    """What a U-Net is told beside its time: how long a step is, and a class; takes the place of its class embedding."""

    def __init__(self, network: diffusers.UNet2DModel) -> None:
        from diffusers.models.embeddings import TimestepEmbedding

        super().__init__()
        time: Any = network.time_embedding
        self.project = network.time_proj
        self.duration = TimestepEmbedding(time.linear_1.in_features, time.linear_2.out_features)
        self.label = nn.Embedding(network_config(network)[CLASSES], time.linear_2.out_features)

    def forward(self, told: tuple[Tensor, Tensor]) -> Tensor:
        duration, label = told
        embedded: Tensor = self.duration(self.project(duration)) + self.label(label)
        return embedded


class FlowMap(EDMDenoiser):
    """A network u of two times: ``x_r = x_t - (t - r) u(x_t, t, r)`` for any r < t on the way of a rectified flow.

    ``x_t = (1 - t) image + t noise``. As a denoiser it goes to ``r = 0`` in one step.
    """

    def __init__(self, network: nn.Module, **settings: Any) -> None:
        if isinstance(getattr(network, "class_embedding", None), nn.Identity) and network_config(network)[CLASSES]:
            network.class_embedding = DurationAndClass(network)
        super().__init__(network, **settings)

    def copy(self, boundary: bool) -> FlowMap:
        return FlowMap(merged_copy(self.network).requires_grad_(True), **{**self.settings, "boundary": boundary})

    @property
    def class_embed_type(self) -> str:
        return embed_type(network_config(self.network))

    def average_velocity(self, x: Tensor, t: Tensor, r: Tensor, labels: Condition | None = None) -> Tensor:
        """u of ``[B, C, H, W]`` at t, over the time from r to t, each ``[B]`` in [0, 1]."""
        return super().predict(x, t, t - r if labels is None else (t - r, labels))  # type: ignore[arg-type]

    def predict(self, x: Tensor, time: Tensor, condition: Condition | None = None) -> Tensor:
        return self.average_velocity(x, time.to(x.dtype), torch.zeros_like(time, dtype=x.dtype), condition)

    def time(self, sigma: Tensor) -> Tensor:
        """``t = sigma / (1 + sigma)``. Its thousandfold would make derivatives in time a thousand times as large."""
        return super().time(sigma) / 1000


def embed_type(config: Mapping[str, Any]) -> str:
    """How a U-Net with this configuration is told a second time."""
    return "identity" if config.get(CLASSES) else "timestep"


def check_kind(network: nn.Module | Mapping[str, Any]) -> None:
    """Refuse models of diffusers that cannot be told a second time.

    Raises:
        ValueError: naming the kind.
    """
    import diffusers

    name = network.get("_class_name") if isinstance(network, Mapping) else type(network).__name__
    if name != "UNet2DModel" and isinstance(name, str) and isinstance(getattr(diffusers, name, None), type):
        raise ValueError(
            f"the network is a {name}, which does not accept the two time inputs of a mean flow. Use a UNet2DModel, "
            "or a custom module with forward(x, time, class_labels)."
        )


def trained_flow(path: str | Path) -> MeanFlow:
    """The mean flow of a checkpoint.

    Raises:
        ValueError: if it holds something else.
    """
    if Path(path).suffix != ".ckpt" or read_checkpoint(path, "network").get(CLASS_KEY) != MeanFlow.__name__:
        raise ValueError(
            f"network={str(path)!r} is not a MeanFlow checkpoint, so its network lacks the second time input. Pass a "
            "configuration."
        )
    return MeanFlow.load_from_checkpoint(path, map_location="cpu", weights_only=True)


class MeanFlow(DiffusionModule):
    """Mean flow (Geng et al. 2025, arXiv 2505.13447, algorithms 1 and 2).

    With ``x_t = (1 - t) image + t noise``, its velocity ``v = noise - image`` and times ``r <= t``::

        target = v - (t - r) d/dt u(x_t, t, r)
        e = ||u - stop_gradient target||^2,    loss = e / stop_gradient (e + c)^p

    The derivative is that along the path, by forward-mode differentiation. Where ``r = t`` this is flow matching. An
    image is ``noise - u(noise, 1, 0)``. Guidance replaces v by ``v + (w - 1) (v - u(x_t, t, t))``, with the
    unconditional u: the flow that is learned is guided, and sampling costs no second evaluation. Logged:
    ``train/loss``, ``train/error`` (the mean of e over pixels), and ``val/error`` with noise that is the same in every
    epoch.

    Args:
        network: the configuration of a diffusers ``UNet2DModel``, with or without classes: the time between r and t is
            embedded like a class, and added to it. Or such a network with ``class_embed_type="timestep"``, without
            classes; or another mean flow, or its checkpoint, to continue from. Or any module with
            ``forward(x, time, class_labels)``, which receives that time as ``class_labels``.
        noise: the distribution of the noise level ``t / (1 - t)``. None uses that of the authors for CIFAR-10,
            ``LogNormal(-0.6, 1.6)``.
        earlier_noise: the corresponding distribution for r. None uses ``LogNormal(-4, 1.6)``. The larger of both times
            is t.
        flow_share: fraction of samples with ``r = t``.
        power: exponent p of the adaptive loss weight: 0.75 for CIFAR-10, 1 for ImageNet; 0 is the squared error.
        constant: constant c of the adaptive loss weight.
        label_dropout: probability of dropping an image's label, typically 0.1, so that the flow can be guided. The last
            of ``num_class_embeds`` is then the null class.
        guidance_scale: guidance scale w of the learned flow; 1 is no guidance.
        lr: learning rate of Adam.
        betas: beta coefficients of Adam.
        ema_decay: decay of the moving average of the weights; see :class:`DiffusionModule`.

    Shapes:
        batches are images ``[B, C, H, W]`` in [-1, 1], or (images, labels int64 ``[B]``).

    Raises:
        ValueError: if an argument is out of range, or the network does not accept a second time input; when a fit
            begins, if a U-Net is not in float32.
    """

    is_one_step_generator = True
    can_be_compiled = False  # not its forward-mode derivative
    uses_forward_mode = True
    denoiser: FlowMap

    def __init__(
        self,
        network: nn.Module | dict[str, Any] | str | Path,
        noise: NoiseDistribution | str | Mapping[str, Any] | None = None,
        earlier_noise: NoiseDistribution | str | Mapping[str, Any] | None = None,
        flow_share: float = 0.25,
        power: float = 0.75,
        constant: float = 1e-3,
        label_dropout: float = 0.0,
        guidance_scale: float = 1.0,
        lr: float = 6e-4,
        betas: tuple[float, float] = (0.9, 0.999),
        ema_decay: float | None = 0.9999,
    ) -> None:
        if isinstance(network, (str, Path)):
            network = trained_flow(network)
        check_kind(network)
        if isinstance(network, Mapping):
            network = {**network, "class_embed_type": embed_type(network)}
        flow_map = load_denoiser(network, parametrisation="flow", kind=FlowMap)
        check_numbers("[0, 1)", label_dropout=label_dropout)
        check_numbers("[0, inf)", guidance_scale=guidance_scale)
        if label_dropout:
            flow_map.learn_no_class()
        if guidance_scale != 1 and flow_map.no_class is None:
            raise ValueError(
                f"guidance_scale={guidance_scale} needs a null class: set label_dropout=0.1, and set the network's "
                "num_class_embeds to the number of classes plus one."
            )
        super().__init__(flow_map, ema_decay)
        check_numbers("[0, 1]", flow_share=flow_share, power=power)
        check_numbers("(0, inf)", constant=constant)
        check_numbers("[0, inf)", lr=lr)
        check_pairs("[0, 1)", betas=betas)
        self.noise = NoiseDistribution.of(LogNormal(-0.6, 1.6) if noise is None else noise, "noise")
        earlier = LogNormal(-4.0, 1.6) if earlier_noise is None else earlier_noise
        self.earlier_noise = NoiseDistribution.of(earlier, "earlier_noise")
        self.flow_share, self.power, self.constant = flow_share, power, constant
        self.label_dropout, self.guidance_scale = label_dropout, guidance_scale
        self.lr, self.betas = lr, betas
        self.save_hyperparameters(ignore=["network", "noise", "earlier_noise"])
        self.remember(network=network_setting(self.denoiser), noise=self.noise, earlier_noise=self.earlier_noise)

    def on_fit_start(self) -> None:
        import diffusers

        super().on_fit_start()
        network = self.denoiser.network
        check_forward_mode(network)
        if isinstance(network, diffusers.UNet2DModel) and network.dtype != torch.float32:
            raise ValueError(
                f"precision={self.trainer.precision!r}: diffusers embeds the second time of a U-Net in float32. Use "
                "'32-true' or 'bf16-mixed'."
            )

    def training_step(self, batch: Batch, batch_idx: int) -> Tensor:
        images, condition = self.images_and_condition(batch)
        labels = drop_labels(condition, self.label_dropout, self.denoiser.no_class)
        t, r = self._times(images)
        error = self.error(images, t, r, torch.randn_like(images), labels)
        loss = error / (error.detach() + self.constant) ** self.power
        self.last_step = StepRecord(sigma=t / (1 - t), loss=loss.detach())
        self.log("train/loss", loss.mean(), on_step=False, on_epoch=True, prog_bar=True, batch_size=len(images))
        self._log_error("train", error, images)
        return loss.mean()

    def validation_step(self, batch: Batch, batch_idx: int) -> None:
        images, labels = self.images_and_condition(batch)
        with self.same_noise(batch_idx):
            (t, r), noise = self._times(images), torch.randn_like(images)
        flow_map: Any = self.generator
        self._log_error("val", self.error(images, t, r, noise, labels, flow_map), images)

    def error(
        self,
        images: Tensor,
        t: Tensor,
        r: Tensor,
        noise: Tensor,
        labels: Condition | None = None,
        denoiser: FlowMap | None = None,
    ) -> Tensor:
        """The squared distance e of each sample from its target, over all its elements, ``[B]``."""
        flow_map = denoiser or self.denoiser
        time, duration = like_images(t, images), like_images(t - r, images)
        x_t, v = (1 - time) * images + time * noise, noise - images
        if self.guidance_scale != 1:
            v = self._guided(flow_map, x_t, t, v, labels)

        def u(x: Tensor, t: Tensor, r: Tensor) -> Tensor:
            return flow_map.average_velocity(x, t, r, labels)

        velocity, change = derivative_along(u, (x_t, t, r), (v, torch.ones_like(t), torch.zeros_like(r)))
        return (velocity - (v - duration * change)).square().flatten(1).sum(dim=1)

    @torch.no_grad()
    def _guided(self, flow_map: FlowMap, x_t: Tensor, t: Tensor, v: Tensor, labels: Any) -> Tensor:
        """The velocity that is learned for each label; for no class the flow's own."""
        none = torch.full_like(labels, flow_map.no_class)  # type: ignore[arg-type]
        guided = v + (self.guidance_scale - 1) * (v - flow_map.average_velocity(x_t, t, t, none))
        return torch.where(like_images(labels == none, v), v, guided)

    def _times(self, images: Tensor) -> tuple[Tensor, Tensor]:
        """t and r, ``[B]`` each."""
        levels = self.denoiser.sigma_min, self.denoiser.sigma_max
        sigmas = [law.sample(len(images), *levels, images.device) for law in (self.noise, self.earlier_noise)]
        one, other = (sigma / (1 + sigma) for sigma in sigmas)
        t, r = torch.maximum(one, other), torch.minimum(one, other)
        r = torch.where(torch.rand_like(t) < self.flow_share, t, r)
        return t.to(images.dtype), r.to(images.dtype)

    def _log_error(self, stage: str, error: Tensor, images: Tensor) -> None:
        value, size = error.detach().mean() / images[0].numel(), len(images)
        self.log(f"{stage}/error", value, on_step=False, on_epoch=True, sync_dist=stage == "val", batch_size=size)

    def draw(
        self,
        denoiser: FlowMap,  # type: ignore[override]
        noise: Tensor,
        condition: Condition | None,
        steps: int | None,
        source: torch.Generator,
    ) -> Tensor:
        """Sample in equal time steps, by default in one."""
        if (count := 1 if steps is None else steps) < 1:
            raise ValueError(f"steps={steps} of a sampler must be at least 1.")
        x = noise
        for t, r in pairwise(torch.linspace(1, 0, count + 1).to(noise)):
            x = x - (t - r) * denoiser.average_velocity(x, t.expand(len(x)), r.expand(len(x)), condition)
        return x

    def to_export(self, average: bool) -> EDMDenoiser:
        """The one-step flow, with its time inputs fixed at 1."""
        import diffusers

        flow_map = super().to_export(average)
        network: Any = merged_copy(flow_map.network)
        if not isinstance(network, diffusers.UNet2DModel) or flow_map.num_classes is not None:
            return flow_map  # which the pipeline refuses
        with torch.no_grad():
            time = network.time_proj(torch.ones(1, device=network.device))
            last = network.time_embedding.linear_2
            last.bias.copy_((network.time_embedding(time) + network.class_embedding(time))[0])
            last.weight.zero_()
        network.class_embedding = None
        network.register_to_config(class_embed_type=None)
        return EDMDenoiser(network, **flow_map.settings)

    def configure_optimizers(self) -> OptimizerLRScheduler:
        return Adam(self.denoiser.parameters(), lr=self.lr, betas=self.betas)
