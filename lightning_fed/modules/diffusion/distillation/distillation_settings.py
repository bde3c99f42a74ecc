"""Settings of a distillation that belong together: mappings in a config, dataclasses in Python."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from lightning_fed.checks import check_choice, check_counts, check_numbers, check_pairs, given
from lightning_fed.modules.diffusion.named import Grouped


@dataclass(frozen=True)
class OptimizerSettings(Grouped):
    """Settings of the two AdamW optimizers: one for the student, one for the fake score and the discriminator.

    Args:
        lr: learning rate of the student; 1e-4 for CIFAR-10, 2e-6 for ImageNet-64, 1e-5 for text.
        fake_lr: learning rate of the fake score. None uses ``lr``.
        discriminator_lr: learning rate of the discriminator. None uses ``lr``.
        betas: beta coefficients of both optimizers.
        weight_decay: weight decay of both optimizers.
        accumulate: number of batches whose gradients are averaged per optimizer step.
        gradient_clip: largest norm of the gradient of each network; None for no clipping.
    """

    lr: float = 1e-4
    fake_lr: float | None = None
    discriminator_lr: float | None = None
    betas: tuple[float, float] = (0.9, 0.999)
    weight_decay: float = 0.01
    accumulate: int = 1
    gradient_clip: float | None = None

    def __post_init__(self) -> None:
        check_numbers("(0, inf)", lr=self.lr)
        check_numbers("(0, inf)", **given(fake_lr=self.fake_lr, discriminator_lr=self.discriminator_lr))
        check_numbers("(0, inf)", **given(gradient_clip=self.gradient_clip))
        check_numbers("[0, inf)", weight_decay=self.weight_decay)
        check_pairs("[0, 1)", betas=self.betas)
        check_counts(accumulate=self.accumulate)


@dataclass(frozen=True)
class RatioSettings(Grouped):
    """How density ratios are normalised; see :class:`~lightning_fed.modules.diffusion.DensityRatio`.

    Args:
        bounds: clipping bounds of the ratio before normalisation, or None.
        bins: number of noise level bins; 0 disables normalisation by noise level.
        rate: decay of the moving average of the bin means, in [0, 1).
        warmup: number of initial student steps in which ratios are not used, as with the reverse KL. 200,000 images in
            Uni-Instruct.
    """

    bounds: tuple[float, float] | None = (0.1, 20.0)
    bins: int = 10
    rate: float = 0.0
    warmup: int = 0

    def __post_init__(self) -> None:
        check_counts(0, warmup=self.warmup)


@dataclass(frozen=True)
class DiscriminatorSettings(Grouped):
    """Selects the features for a :class:`~lightning_fed.modules.diffusion.FeatureDiscriminator`.

    Args:
        features: network that provides the features: ``"teacher"``, or ``"fake"`` for the fake score, which then learns
            from both losses, as in DMD2, SiDA and Uni-Instruct.
        layers: names of submodules of that network.
        shape: image shape ``(C, H, W)``, if the network does not declare it.
    """

    features: Literal["teacher", "fake"] = "teacher"
    layers: Sequence[str] = ("mid_block",)
    shape: tuple[int, int, int] | None = None

    def __post_init__(self) -> None:
        check_choice("features", self.features, "teacher", "fake")


@dataclass(frozen=True)
class GANSettings(Grouped):
    """The adversarial losses.

    Args:
        weight: weight of the student's adversarial loss; 1e-3 for CIFAR-10 and text, 3e-3 for ImageNet-64.
        r1_weight: weight of ``(D(x) - D(x + r1_scale n))^2`` on real samples, an approximation of R1; 1 in the paper's
            table.
        r1_scale: standard deviation of the perturbation in the R1 approximation.
    """

    weight: float = 1e-3
    r1_weight: float = 0.0
    r1_scale: float = 0.1

    def __post_init__(self) -> None:
        check_numbers("[0, inf)", weight=self.weight, r1_weight=self.r1_weight, r1_scale=self.r1_scale)
