"""The examples of the page on one-step generators run as they are written, with less training."""

from __future__ import annotations

from pathlib import Path

import pytest
import small_pipelines
import torch
from documentation import ROOT, example, execute, marked
from lightning.pytorch import Callback

pytestmark = pytest.mark.integration

PAGE = ROOT / "docs/diffusion/quickstart.md"
GUIDANCE, LATENTS = PAGE.with_name("guidance.md"), PAGE.with_name("latent-models.md")


def test_a_digit_is_distilled_and_drawn_by_diffusers(in_tmp_path: Path) -> None:
    blocks = example(PAGE, "distillation")
    for epochs in ("max_epochs=130", "max_epochs=100"):
        assert epochs in blocks[0]
        blocks[0] = blocks[0].replace(epochs, "max_epochs=1, limit_train_batches=6")
    names = execute(PAGE, blocks)
    (export,) = example(PAGE.with_name("export.md"), "export")
    drawn = execute(PAGE, [export.replace(".manual_seed(0))", '.manual_seed(0), output_type="pt")')])
    ours = (names["images"] / 2 + 0.5).clamp(0, 1)
    assert names["images"].shape == (16, 1, 8, 8)
    assert (drawn["images"] - ours).abs().max() <= 1e-5


def test_a_guided_teacher_and_its_student() -> None:
    (first,), (block,) = example(PAGE, "distillation"), example(GUIDANCE, "guidance")
    names = execute(PAGE, [first.split("seed_everything(0)")[0], block])
    assert names["student"].teacher.guidance == names["teacher"].guidance


def test_the_monitors_are_callbacks() -> None:
    assert all(isinstance(callback, Callback) for callback in execute(PAGE, example(PAGE, "monitors"))["callbacks"])


def test_noise_on_the_text_fades() -> None:
    pipeline = small_pipelines.stable_diffusion()
    pipeline.set_progress_bar_config(disable=True)
    text, no_text = torch.randn(2, 2, small_pipelines.TOKENS, small_pipelines.WIDTH)
    names = execute(GUIDANCE, example(GUIDANCE, "cads"), torch=torch, pipeline=pipeline, text=text, no_text=no_text)
    assert len(names["images"]) == 2
    y, noise = torch.tensor([[[1.0, 2.0, 3.0, 6.0]]]), torch.tensor([[[0.5, -1.0, 0.0, 1.0]]])
    expected = torch.tensor([[[1.139843, 1.846727, 2.978743, 6.034687]]])
    torch.testing.assert_close(names["annealed"](y, 0.7, noise), expected, rtol=0, atol=1e-5)
    torch.testing.assert_close(names["annealed"](y, 0.5, noise), y)


@pytest.fixture
def quickstart(in_tmp_path):
    """The quickstart's variables, with an untrained teacher."""
    return execute(PAGE, [example(PAGE, "distillation")[0].split("Trainer(max_epochs")[0]])


@pytest.mark.parametrize(("page", "name", "code"), marked("generator"))
def test_generators_train_and_sample(page, name, code, quickstart) -> None:
    assert "max_epochs=100" in code
    names = execute(page, [code.replace("max_epochs=100", "max_steps=2, limit_val_batches=0")], **quickstart)
    assert names["generator"].global_step == 2
    assert names["images"].shape == (16, 1, 8, 8) and names["images"].isfinite().all()


def test_inpainting_fills_masked_pixels(quickstart) -> None:
    page = PAGE.with_name("diffusion-models.md")
    code = example(page, "restore")[0].replace("start=images * mask", "start=images * mask, steps=2")
    found = execute(page, [code], images=torch.rand(4, 1, 8, 8), mask=torch.arange(8) < 4, **quickstart)["found"]
    assert found.isfinite().all() and found[..., 4:].abs().sum() > 0


def test_only_the_adapter_is_trainable(quickstart) -> None:
    student = execute(LATENTS, example(LATENTS, "adapter"), **quickstart)["student"]
    trainable = [name for name, parameter in student.denoiser.named_parameters() if parameter.requires_grad]
    assert trainable and all("lora_" in name for name in trainable)


def test_a_latent_pipeline_is_distilled(in_tmp_path) -> None:
    pipeline = small_pipelines.readable_stable_diffusion()
    pipeline.save_pretrained("source")
    side = small_pipelines.SIDE * pipeline.vae_scale_factor
    texts = torch.randn(4, small_pipelines.TOKENS, small_pipelines.WIDTH)
    data = torch.utils.data.TensorDataset(torch.rand(4, 3, side, side) * 2 - 1, texts)
    code = example(LATENTS, "latents")[0].replace("max_steps=10_000", "max_steps=2, devices=1")
    execute(LATENTS, [code], source="source", images_and_embeddings=data)
    assert Path("one-step/model_index.json").is_file() and Path("latents_and_texts.pt").is_file()
