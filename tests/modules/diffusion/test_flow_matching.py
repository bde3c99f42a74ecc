"""Rectified flows and contrastive flow matching, as settings of denoising training."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import diffusers
import numpy as np
import pytest
import torch
from federations import silent_trainer
from small_denoisers import CLASSES, LinearNetwork, Zero, batches, unet_config
from torch import Tensor, nn

from lightning_fed.cli.sample import pipeline_images
from lightning_fed.modules.diffusion import DiffusionTraining, EDMDenoiser, LogNormal
from lightning_fed.modules.diffusion.denoisers.contrastive_flow import CorrectedGuidedDenoiser
from lightning_fed.modules.diffusion.denoisers.guidance import ClassifierFreeGuidance


def of_velocities(*rows: tuple[float, float]) -> Tensor:
    return torch.tensor(rows, dtype=torch.float64)


class Fixed(nn.Module):
    """Predicts the same velocities whatever it sees."""

    config = {"sample_size": (1, 1), "in_channels": 2}

    def __init__(self, velocities: Tensor) -> None:
        super().__init__()
        self.velocities = velocities

    def forward(self, x: Tensor, time: Tensor) -> Tensor:
        return self.velocities.view_as(x)


def test_the_loss_is_that_of_flow_matching() -> None:
    network = LinearNetwork(3)
    module = DiffusionTraining(network, parametrisation="flow")
    assert module.noise == LogNormal(0.0, 1.0)
    x, eps = torch.randn(2, 5, 3, dtype=torch.float64)
    t = torch.tensor([0.01, 0.2, 0.5, 0.8, 0.99]).double()
    x_t = (1 - t)[:, None] * x + t[:, None] * eps
    expected = (network(x_t, 1000 * t) - (eps - x)).square().mean(dim=1)
    torch.testing.assert_close(module.loss(x, t / (1 - t), eps), expected, rtol=1e-9, atol=0)


def test_the_contrastive_loss_by_hand() -> None:
    """Each sample's negative is the next one's velocity: 0.5 - 0.05 (2.5 + 1 + 1) / 3."""
    network = Fixed(of_velocities((1, 0), (0, 1), (2, 2)))
    module = DiffusionTraining(network, parametrisation="flow", contrast=0.05)
    right = of_velocities((1, 1), (0, 2), (1, 2)).view(3, 2, 1, 1)
    images = torch.randn(3, 2, 1, 1, dtype=torch.float64)
    for sigma in (0.1, 1.0, 9.0):
        loss = module.loss(images, torch.full((3,), sigma).double(), images + right)
        assert float(loss.mean()) == pytest.approx(0.425, abs=1e-6)


class Biased(nn.Module):
    """The best answer to the contrastive loss with 0.05, where velocities are 3 on average, and -1 over all data."""

    config = {"num_class_embeds": 3, "_no_class": 2}

    def forward(self, x: Tensor, time: Tensor, class_labels: Tensor | None = None) -> Tensor:
        return torch.full_like(x, (3 + 0.05) / 0.95)


def test_guided_estimates_are_freed_of_the_bias() -> None:
    velocity, sigma, x = 3.0, torch.tensor([4.0, 0.25]).double(), torch.randn(2, 1, 1, 1).double()
    assert float(Biased()(x, sigma)[0]) == pytest.approx(3.210526, abs=1e-6)
    biased = EDMDenoiser(Biased(), parametrisation="flow")
    labels, t = torch.tensor([0, 1]), (sigma / (1 + sigma)).view(2, 1, 1, 1)
    guidance = ClassifierFreeGuidance(2.0, interval=(1.0, 10.0))
    found = CorrectedGuidedDenoiser(biased, guidance, 0.05, torch.ones(1, 1, 1))(x, sigma, labels)
    expected = (1 - t) * x - t * velocity
    torch.testing.assert_close(found[:1], expected[:1], rtol=0, atol=1e-12)
    assert torch.equal(found[1:], biased(x, sigma, labels)[1:])  # which is not guided


def test_the_mean_image_is_that_of_training() -> None:
    torch.manual_seed(0)
    settings: dict[str, Any] = {"parametrisation": "flow", "contrast": 0.05, "label_dropout": 0.1, "sampling_steps": 2}
    module = DiffusionTraining(unet_config(num_class_embeds=CLASSES + 1), **settings)
    data = batches()
    silent_trainer("auto", max_epochs=2).fit(module, data)
    images = data.dataset.tensors[0]  # type: ignore[attr-defined]
    torch.testing.assert_close(module.mean_image, images.mean(dim=0), rtol=0, atol=1e-6)
    plain = module.sample(3, seed=0)
    module.guidance = ClassifierFreeGuidance(2.0)
    assert not torch.equal(module.sample(3, seed=0), plain)


@pytest.mark.integration
def test_a_flow_is_drawn_by_diffusers(tmp_path: Path) -> None:
    torch.manual_seed(0)
    module = DiffusionTraining(unet_config(), parametrisation="flow", sampler="euler", sampling_steps=6, ema_decay=0.5)
    silent_trainer("auto", max_epochs=3).fit(module, batches())
    module.save_pretrained(tmp_path)
    pipeline: Any = diffusers.DiffusionPipeline.from_pretrained(str(tmp_path))
    pipeline.set_progress_bar_config(disable=True)
    for steps in (1, 6):
        source = torch.Generator().manual_seed(0)
        theirs = pipeline_images(pipeline, batch_size=4, generator=source, num_inference_steps=steps)
        ours = (module.sample(4, steps=steps, seed=0) / 2 + 0.5).clamp(0, 1)
        assert (theirs - ours).abs().max() <= 1e-5 and ours.std() > 0.05
    labelled = DiffusionTraining(unet_config(num_class_embeds=CLASSES), parametrisation="flow")
    with pytest.raises(ValueError, match="with a class-conditional network has no diffusers pipeline"):
        labelled.to_pipeline()


@pytest.mark.parametrize("sampler", ["heun", "euler"])
def test_samplers_of_a_flow_take_noise_to_the_data(sampler: Any) -> None:
    """A velocity of 0 minus x_t / t is an estimate of 0: all images are 0."""

    class ToZero(nn.Module):
        def forward(self, x: Tensor, time: Tensor) -> Tensor:
            return x / (time.view(-1, 1, 1, 1) / 1000)

    module = DiffusionTraining(ToZero(), parametrisation="flow", sampler=sampler)
    np.testing.assert_allclose(module.sample(4, seed=0, shape=(1, 2, 2)), 0, atol=1e-4)


@pytest.mark.parametrize(
    ("settings", "says"),
    [
        ({"contrast": 0.05}, "contrast=0.05 with parametrisation='edm': contrastive flow matching is for velocities"),
        ({"parametrisation": "flow", "contrast": 1.0}, r"contrast=1.0 must be in \[0, 1\)"),
        (
            {"parametrisation": "flow", "contrast": 0.05},
            "contrast=0.05 needs a network whose configuration has sample_size",
        ),
        ({"parametrisation": "flows"}, "parametrisation='flows' is not one of"),
    ],
)
def test_bad_settings_are_refused(settings: dict[str, Any], says: str) -> None:
    with pytest.raises(ValueError, match=says):
        DiffusionTraining(Zero(), **settings)
