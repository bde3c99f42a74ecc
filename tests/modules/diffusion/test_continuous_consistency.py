"""Consistency models in continuous time: the exact one has no tangent; losses and gradients against plain NumPy."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from federations import silent_trainer
from small_denoisers import CLASSES, LinearNetwork, Zero, batches, unet_config
from torch import Tensor, nn

from lightning_fed.modules.diffusion import (
    ConsistencyTraining,
    ContinuousConsistencyTraining,
    DiffusionTraining,
    EDMDenoiser,
)

SIGMA_DATA, NUMBERS = 0.7, 3


class Exact(nn.Module):
    """F of the consistency model of ``N(0, sigma_data^2)``, on whose trajectories x_t stays where it is."""

    def __init__(self, parametrisation: str) -> None:
        super().__init__()
        self.parametrisation = parametrisation

    def forward(self, x: Tensor, time: Tensor) -> Tensor:
        time = time.view(-1, *[1] * (x.ndim - 1))
        if self.parametrisation == "trigflow":
            return -x * (time / 2).tan()
        return x * ((4 * time).exp() / SIGMA_DATA).atan().div(2).tan()


def points(count: int = 6) -> tuple[Tensor, Tensor, Tensor]:
    """Images, noise levels and noise."""
    source = torch.Generator().manual_seed(0)
    images, noise = torch.randn(2, count, NUMBERS, generator=source, dtype=torch.float64)
    return images, torch.logspace(-2, 1.9, count, dtype=torch.float64), noise


@pytest.mark.parametrize("parametrisation", ["trigflow", "edm"])
def test_an_exact_consistency_model_has_no_tangent(parametrisation: Any) -> None:
    teacher = EDMDenoiser(Zero(), SIGMA_DATA)
    module = ContinuousConsistencyTraining(Exact(parametrisation), teacher, parametrisation=parametrisation)
    images, sigma, noise = points()
    _, g = module.prediction_and_tangent(images, sigma, noise, r=1.0)
    assert g.abs().max() < 1e-10
    _, halfway = module.prediction_and_tangent(images, sigma, noise, r=0.5)
    assert halfway.abs().max() > 0.1
    # And it takes noise to the data in one step, or in two.
    z = torch.randn(4, 1, 2, 2, generator=torch.Generator().manual_seed(3))
    found = module.sample(4, seed=3, shape=(1, 2, 2))
    torch.testing.assert_close(found, SIGMA_DATA * z, rtol=1e-3, atol=1e-4)


@pytest.mark.parametrize("taught", [False, True])
@pytest.mark.parametrize("parametrisation", ["trigflow", "edm"])
def test_loss_and_gradient_against_numpy(parametrisation: Any, taught: bool) -> None:
    """Of a step of training in the middle of the warm-up, for ``F(x, time) = W x + time b + c``."""
    teacher = EDMDenoiser(Zero(), SIGMA_DATA) if taught else None
    module = ContinuousConsistencyTraining(
        LinearNetwork(NUMBERS), teacher, SIGMA_DATA, 0.002, 80.0, parametrisation, ema_decay=None
    ).double()
    module.log_weight.data = torch.randn(16, generator=torch.Generator().manual_seed(4), dtype=torch.float64) / 5
    images, sigma, noise = points()
    module.loss(images, sigma, noise, r=0.3)[0].mean().backward()
    losses = module.loss(images, sigma, noise, r=0.3)[0].detach().numpy()

    W, b, c = (weight.detach().numpy() for weight in module.denoiser.parameters())
    x0, s, z = images.numpy(), sigma.numpy()[:, None], SIGMA_DATA * noise.numpy()
    t = np.arctan(s / SIGMA_DATA)
    x, dx = np.cos(t) * x0 + np.sin(t) * z, np.cos(t) * z - np.sin(t) * x0
    if taught:
        dx = np.zeros_like(x)  # the flow of N(0, sigma_data^2)
    sign, time, dtime = (1, t, 1) if parametrisation == "trigflow" else (-1, np.log(s) / 4, 1 / np.sin(2 * t) / 2)
    F = sign * (x / SIGMA_DATA @ W.T + time * b + c)
    dF = sign * (dx / SIGMA_DATA @ W.T + dtime * b)
    g = -(np.cos(t) ** 2) * (SIGMA_DATA * F - dx) - 0.3 * np.cos(t) * np.sin(t) * (x + SIGMA_DATA * dF)
    g /= np.sqrt((g**2).mean(axis=1, keepdims=True)) + 0.1
    w = np.cos(2 * t * np.arange(16)) @ module.log_weight.detach().numpy()
    error = (g**2).mean(axis=1)
    np.testing.assert_allclose(losses, np.exp(w) * error - w, rtol=1e-10)
    d_output = sign * -2 * np.exp(w)[:, None] * g / g.size
    np.testing.assert_allclose(module.denoiser.network.W.grad, d_output.T @ (x / SIGMA_DATA), rtol=0, atol=1e-10)
    np.testing.assert_allclose(module.denoiser.network.b.grad, (d_output * time).sum(axis=0), rtol=0, atol=1e-10)
    d_weight = ((np.exp(w) * error - 1)[:, None] * np.cos(2 * t * np.arange(16))).mean(axis=0)
    np.testing.assert_allclose(module.log_weight.grad, d_weight, rtol=0, atol=1e-10)


@pytest.mark.parametrize("kind", [ConsistencyTraining, ContinuousConsistencyTraining])
def test_the_teacher_may_be_guided(kind: Any, tmp_path: Path) -> None:
    network, guidance = unet_config(num_class_embeds=CLASSES + 1), {"name": "cfg", "scale": 2.5}
    parametrisation = "consistency" if kind is ConsistencyTraining else "edm"
    teacher = DiffusionTraining(network, parametrisation=parametrisation, label_dropout=0.1, ema_decay=None)
    student = kind(teacher=teacher, guidance=guidance, ema_decay=None)
    x, sigma, labels = torch.randn(3, 1, 8, 8), torch.full((3,), 2.0), torch.arange(3)
    c, u = teacher(x, sigma, labels), teacher(x, sigma, torch.full((3,), CLASSES))
    torch.testing.assert_close(student.teacher(x, sigma, labels), c + 1.5 * (c - u))
    trainer = silent_trainer("auto", max_steps=2)
    trainer.fit(student, batches())
    trainer.save_checkpoint(tmp_path / "one.ckpt")
    again = kind.load_from_checkpoint(tmp_path / "one.ckpt", weights_only=True)
    assert again.guidance == student.guidance
    assert torch.equal(again.sample(3, seed=0), student.sample(3, seed=0))
    with pytest.raises(ValueError, match="guidance requires a teacher"):
        kind(network, guidance=guidance)


@pytest.mark.integration
def test_a_student_of_a_file_learns_comes_back_and_is_exported(tmp_path: Path) -> None:
    torch.manual_seed(0)
    DiffusionTraining(unet_config(), ema_decay=None).save_pretrained(tmp_path / "teacher")
    module = ContinuousConsistencyTraining(teacher=str(tmp_path / "teacher"), lr=3e-3, warmup_steps=4, ema_decay=0.5)
    trainer = silent_trainer("auto", max_epochs=2)
    trainer.fit(module, batches(), batches())
    assert {"train/loss", "train/tangent", "val/tangent"} <= trainer.callback_metrics.keys()
    assert module.log_weight.abs().max() > 0
    trainer.save_checkpoint(tmp_path / "one.ckpt")
    again = ContinuousConsistencyTraining.load_from_checkpoint(tmp_path / "one.ckpt", weights_only=True)
    assert again.hparams == module.hparams
    for steps in (1, 2):
        assert torch.equal(again.sample(2, steps=steps, seed=0), module.sample(2, steps=steps, seed=0))
    silent_trainer("auto", max_epochs=1).fit(again, batches())
    assert again.teacher is not None  # loaded when it was needed
    pipeline: Any = module.to_pipeline()
    pipeline.set_progress_bar_config(disable=True)
    (call,) = module.pipeline_calls().values()
    theirs = pipeline(batch_size=4, generator=torch.Generator().manual_seed(0), output_type="pt", **call).images
    assert (theirs - (module.sample(4, seed=0) / 2 + 0.5).clamp(0, 1)).abs().max() <= 2e-5


def test_a_teacher_of_another_kind_needs_a_student_of_its_own() -> None:
    teacher = DiffusionTraining(unet_config(), parametrisation="epsilon")
    with pytest.raises(ValueError, match=r"trained with parametrisation='epsilon', .* pass a network too"):
        ContinuousConsistencyTraining(teacher=teacher)
    silent_trainer("auto", max_epochs=1).fit(ContinuousConsistencyTraining(unet_config(), teacher), batches())


@pytest.mark.parametrize(
    ("settings", "says"),
    [
        ({"parametrisation": "flow"}, "parametrisation='flow' must be one of 'trigflow', 'edm', 'consistency'"),
        ({"warmup_steps": -1}, "warmup_steps=-1"),
        ({"constant": 0.0}, "constant=0.0"),
        ({"teacher": {"_class_name": "UNet2DModel"}}, "its weights would be random"),
        ({"sampling_sigmas": (0.5, 0.8)}, r"sampling_sigmas=\(0.5, 0.8\) must decrease"),
    ],
)
def test_bad_settings_are_refused(settings: dict[str, Any], says: str) -> None:
    with pytest.raises(ValueError, match=says):
        ContinuousConsistencyTraining(**{"network": unet_config(), **settings})


@pytest.mark.integration
def test_a_student_trains_in_half_precision(tmp_path: Path) -> None:
    teacher = DiffusionTraining(unet_config(), parametrisation="edm")
    module = ContinuousConsistencyTraining(teacher=teacher)
    trainer = silent_trainer("auto", max_steps=1, precision="bf16-true")
    trainer.fit(module, batches())
    assert trainer.global_step == 1
