"""A model that is guided in one evaluation: what it learns, what it keeps, and what it can do afterwards."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from federations import silent_trainer
from small_denoisers import CLASSES, batches, unet_config

from lightning_fed.modules import DiffusionTraining, FDistill, GuidanceDistillation

GUIDANCE = {"name": "cfg", "scale": 3.0}


def teacher(parametrisation: Any = "edm") -> DiffusionTraining:
    torch.manual_seed(0)
    network, sampler = unet_config(num_class_embeds=CLASSES + 1), {"sampler": "euler", "sampling_steps": 4}
    module = DiffusionTraining(
        network,
        parametrisation=parametrisation,
        label_dropout=0.1,
        guidance=GUIDANCE,
        **sampler,  # type: ignore[arg-type]
    )
    for parameter in module.denoiser.parameters():
        parameter.data += 0.1 * torch.randn_like(parameter)
    return module


def test_it_learns_the_difference_at_all_points_of_guided_ways() -> None:
    guided = teacher()
    module = GuidanceDistillation(guided, GUIDANCE, sampling_steps=4)
    noise, labels = torch.randn(2, 1, 8, 8), torch.tensor([0, 2])
    loss, sigma = module.loss(noise, labels)
    assert loss.shape == (8,) and sigma[::2].tolist() == sigma[1::2].tolist() and float(sigma[0]) == 80
    # At the first point the student is the teacher without guidance, which is off by (w - 1) (c - u).
    x, none = noise * (80**2 + 1) ** 0.5, torch.full((2,), CLASSES)
    apart = 2 * (guided.denoiser(x, 80.0, labels) - guided.denoiser(x, 80.0, none)) / 80
    torch.testing.assert_close(loss[:2], apart.square().flatten(1).mean(dim=1), rtol=1e-3, atol=0)


def test_a_flow_learns_its_first_step_as_well() -> None:
    """Where all is noise, and an estimate of the noise would say nothing."""
    module = GuidanceDistillation(teacher("flow"), GUIDANCE, sampling_steps=3)
    noise, labels = torch.randn(2, 1, 8, 8), torch.tensor([0, 2])
    loss, _ = module.loss(noise, labels)
    velocity = [
        module.denoiser.predict(noise, torch.full((2,), 1000.0), told) for told in (labels, labels * 0 + CLASSES)
    ]
    apart = 2 * (velocity[0] - velocity[1])
    torch.testing.assert_close(loss[:2], apart.square().flatten(1).mean(dim=1), rtol=1e-3, atol=0)


@pytest.mark.integration
def test_one_evaluation_then_comes_nearer_to_guided_samples(tmp_path: Path) -> None:
    guided = teacher()
    module = GuidanceDistillation(guided, GUIDANCE, sampling_steps=4, lr=3e-3, ema_decay=None)
    expected, before = guided.sample(12, seed=5), module.sample(12, seed=5)
    trainer = silent_trainer("auto", max_epochs=25)
    trainer.fit(module, batches(24, 8))
    after = module.sample(12, seed=5)
    assert (after - expected).square().mean() < 0.8 * (before - expected).square().mean()
    trainer.save_checkpoint(tmp_path / "student.ckpt")
    loaded = GuidanceDistillation.load_from_checkpoint(tmp_path / "student.ckpt")
    assert torch.equal(loaded.sample(12, seed=5), after) and loaded.pipeline_calls() == {4: {"num_inference_steps": 4}}
    FDistill(loaded)  # it may teach a student of one step


def test_a_teacher_that_cannot_be_guided_is_refused() -> None:
    with pytest.raises(ValueError, match="guidance needs a conditional network"):
        GuidanceDistillation(DiffusionTraining(unet_config()), GUIDANCE)
