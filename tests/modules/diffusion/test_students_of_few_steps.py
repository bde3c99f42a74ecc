"""Students of several steps: trained on what their own steps before make, and exported with the same noise levels."""

from __future__ import annotations

from collections import Counter
from pathlib import Path
from typing import Any

import diffusers
import pytest
import small_pipelines
import torch
from small_denoisers import unet_config
from small_distillations import fit, images, teacher

from lightning_fed.cli.sample import from_folder, pipeline_images
from lightning_fed.modules.diffusion import DiffusionTraining, FDistill, load_denoiser

SIGMAS = (5.0, 0.8)


def student(kind: type[FDistill] = FDistill, **settings: Any) -> FDistill:
    given = {"sampling_sigmas": SIGMAS, "student_every": 2, "optimizers": {"lr": 1e-3}, **settings}
    return kind(teacher(parametrisation="consistency"), **given)


class Last(FDistill):
    def _steps_before(self) -> int:
        return 2


@pytest.mark.parametrize("match", ["any", "final"])
def test_the_gradient_passes_the_last_step_or_all_steps(match) -> None:
    module, start = student(Last, match=match), 20 * torch.randn(4, 1, 8, 8)
    torch.manual_seed(3)
    x = module.generate(start, None)
    slopes = torch.autograd.grad(x.square().sum(), [*module.denoiser.parameters()], allow_unused=True)

    torch.manual_seed(3)
    with torch.set_grad_enabled(match == "final"):
        first = module.denoiser(start, 20.0)
        assert module.sampling_sigmas == pytest.approx(SIGMAS, rel=0.01)
        five, less = module.sampling_sigmas
        second = module.denoiser(first + (five**2 - 0.002**2) ** 0.5 * torch.randn_like(first), five)
        noisy = second + (less**2 - 0.002**2) ** 0.5 * torch.randn_like(first)
    expected = module.denoiser(noisy, less)
    torch.testing.assert_close(x, expected, rtol=1e-5, atol=1e-6)
    for found, slope in zip(slopes, torch.autograd.grad(expected.square().sum(), [*module.denoiser.parameters()])):
        torch.testing.assert_close(found, slope, rtol=1e-3, atol=1e-4)


def test_each_step_is_trained_as_often() -> None:
    """In the turns of the student and in those of the others."""
    module, counts = student(), (Counter[int](), Counter[int]())
    for turn in range(1200):
        module.iteration.fill_(turn)
        counts[turn % 2][module._steps_before()] += 1
    assert all(150 < count[steps] < 250 for count in counts for steps in range(3))


def test_a_resumed_student_matches_what_it_began_with(tmp_path: Path) -> None:
    module = student(match="any")
    fit(module).save_checkpoint(path := tmp_path / "student.ckpt")
    checkpoint = torch.load(path)
    assert checkpoint["hyper_parameters"].pop("match") == "any"
    torch.save(checkpoint, path)  # as earlier releases wrote it
    assert FDistill.load_from_checkpoint(path).match == "any"
    for given, expected in ((None, "any"), ("final", "final")):
        again = student(match=given)
        assert again.match == "final"
        again.on_load_checkpoint(checkpoint)
        assert again.match == again.hparams["match"] == expected


def test_intermediate_samples_of_final_matching_warn() -> None:
    with pytest.warns(UserWarning, match="steps=2 gives intermediate samples .* trained for 3 steps"):
        student().sample(2, steps=2)


@pytest.mark.parametrize("match", ["any", "final"])
def test_half_precision_leaves_the_last_step_its_gradient(match) -> None:
    module = student(Last, match=match)
    before = [parameter.detach().clone() for parameter in module.denoiser.parameters()]
    fit(module, images(8), precision="bf16-mixed")
    assert all(not torch.equal(old, new) for old, new in zip(before, module.denoiser.parameters()))


@pytest.mark.integration
def test_a_folder_draws_the_same_images_in_each_number_of_steps(tmp_path: Path) -> None:
    module = student(match="any")
    fit(module).save_checkpoint(tmp_path / "student.ckpt")
    module.save_pretrained(tmp_path / "folder")
    pipeline: Any = diffusers.DiffusionPipeline.from_pretrained(str(tmp_path / "folder"))
    pipeline.set_progress_bar_config(disable=True)
    assert list(module.pipeline_calls()) == [3, 1, 2]
    for steps, call in module.pipeline_calls().items():
        source = torch.Generator().manual_seed(1)
        theirs = pipeline_images(pipeline, batch_size=3, generator=source, **call)
        assert (theirs - (module.sample(3, steps=steps, seed=1) / 2 + 0.5).clamp(0, 1)).abs().max() <= 1e-5
    assert torch.equal(module.sample(3, seed=1), module.sample(3, steps=3, seed=1))
    assert not torch.equal(module.sample(3, seed=1), module.sample(3, steps=1, seed=1))
    again = FDistill.load_from_checkpoint(tmp_path / "student.ckpt", weights_only=True)
    assert torch.equal(again.sample(3, seed=1), module.sample(3, seed=1))


@pytest.mark.parametrize(
    ("settings", "says"),
    [
        ({"sampling_sigmas": (0.8, 5.0)}, r"sampling_sigmas=\(0.8, 5.0\) must decrease"),
        ({"sampling_sigmas": (80.0,)}, "must decrease, by 2 % or more, between sigma_max=20.0"),
        ({"sampling_steps": 2}, r"sampling_steps=2, but sampling_sigmas=\(5.0, 0.8\) are for 3 steps"),
    ],
)
def test_levels_that_are_no_steps(settings: dict[str, Any], says: str) -> None:
    with pytest.raises(ValueError, match=says):
        student(**settings)


@pytest.mark.integration
@pytest.mark.parametrize("steps", [3, 8])
@pytest.mark.parametrize("parametrisation", ["flow", "consistency", "v_prediction", "sample"])
def test_evenly_spaced_steps_are_those_of_the_folder(parametrisation: Any, steps: int, tmp_path: Path) -> None:
    torch.manual_seed(0)
    module = FDistill(load_denoiser(unet_config(), parametrisation=parametrisation), sampling_steps=steps)
    fit(module, images(8)).save_checkpoint(tmp_path / "student.ckpt")
    FDistill.load_from_checkpoint(tmp_path / "student.ckpt").save_pretrained(tmp_path / "folder")
    expected = module.sample(3, steps=steps, seed=1).clamp(-1, 1)
    assert (from_folder(tmp_path / "folder", 3, seed=1) - expected).abs().max() / 2 <= 1e-5
    assert (expected.abs() < 1).float().mean() > 0.3
    assert load_denoiser(tmp_path / "folder").parametrisation == parametrisation
    with pytest.raises(ValueError, match="one-step generator"):
        FDistill(tmp_path / "folder")


@pytest.mark.integration
def test_four_steps_of_stable_diffusion_are_those_of_dmd2() -> None:
    unet = small_pipelines.stable_diffusion().unet
    unet.register_to_config(_betas=["scaled_linear", 0.00085, 0.012])
    module = FDistill(unet, parametrisation="epsilon", sampling_steps=4)
    assert module.pipeline_calls()[4] == {"timesteps": [999, 749, 499, 249]}


@pytest.mark.integration
def test_a_pipeline_that_counts_its_steps_takes_no_others(tmp_path: Path) -> None:
    flow = load_denoiser(unet_config(), parametrisation="flow")
    with pytest.raises(ValueError, match=r"takes evenly spaced steps only\. Ask for sampling_steps=3"):
        FDistill(flow, sampling_sigmas=SIGMAS)
    FDistill(flow, sampling_steps=3).save_pretrained(tmp_path)
    with pytest.raises(ValueError, match="steps=2: this student's pipeline takes 3 steps"):
        from_folder(tmp_path, 1, steps=2)


def test_edms_parametrisation_has_no_pipeline_of_several_steps() -> None:
    with pytest.raises(
        ValueError, match="with parametrisation='edm': diffusers supports multi-step students only with"
    ):
        FDistill(load_denoiser(unet_config()), sampling_sigmas=SIGMAS)


@pytest.mark.integration
def test_students_of_ddpm_begin_where_their_pipelines_do() -> None:
    module = FDistill(DiffusionTraining(unet_config(), parametrisation="epsilon"), student_sigma=2.5)
    assert module.denoiser.sigma_max == pytest.approx(2.5, rel=0.01)
    assert float(module.to_pipeline().scheduler.sigmas.max()) == pytest.approx(module.denoiser.sigma_max, rel=1e-5)


@pytest.mark.parametrize("parametrisation", ["consistency", "edm"])
def test_a_student_may_begin_at_less_noise(parametrisation: Any, tmp_path: Path) -> None:
    """Trained, sampled, loaded and exported from there; its teacher and what judges it keep all levels."""
    made = FDistill(teacher(parametrisation=parametrisation), student_sigma=2.5, student_every=2)
    start = made.draw_noise(torch.zeros(4000, 1, 8, 8), made.noise).start
    expected = 2.5 if parametrisation == "consistency" else (2.5**2 + 1) ** 0.5  # what diffusers' schedulers begin with
    assert float(start.std()) == pytest.approx(expected, rel=0.01) and made.sigma_max == made.teacher.sigma_max == 20.0
    trainer = fit(made, images(8))
    samples = made.sample(4, seed=0)
    trainer.save_checkpoint(tmp_path / "student.ckpt")
    loaded = FDistill.load_from_checkpoint(tmp_path / "student.ckpt")
    assert torch.equal(loaded.sample(4, seed=0), samples) and loaded.sigma_max == 20.0
    made.save_pretrained(tmp_path / "exported")
    assert load_denoiser(tmp_path / "exported").sigma_max == 2.5
    pipeline = diffusers.DiffusionPipeline.from_pretrained(tmp_path / "exported")
    drawn = pipeline_images(pipeline, batch_size=4, num_inference_steps=1, generator=torch.Generator().manual_seed(0))
    torch.testing.assert_close(drawn, (samples / 2 + 0.5).clamp(0, 1), rtol=0, atol=1e-5)
