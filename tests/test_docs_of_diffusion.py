"""The examples of the page on one-step generators run as they are written, with less training."""

from __future__ import annotations

from pathlib import Path

import small_pipelines
import torch
from documentation import ROOT, example, execute
from lightning.pytorch import Callback

PAGE = ROOT / "docs/diffusion/quickstart.md"


def test_a_digit_is_distilled_and_drawn_by_diffusers(in_tmp_path: Path) -> None:
    blocks = example(PAGE, "distillation")
    for epochs in ("max_epochs=130", "max_epochs=100"):
        assert epochs in blocks[0]
        blocks[0] = blocks[0].replace(epochs, "max_epochs=1, limit_train_batches=6")
    names = execute(PAGE, blocks)
    (export,) = example(PAGE, "export")
    drawn = execute(PAGE, [export.replace(".manual_seed(0))", '.manual_seed(0), output_type="pt")')])
    ours = (names["images"] / 2 + 0.5).clamp(0, 1)
    assert names["images"].shape == (16, 1, 8, 8)
    assert (drawn["images"] - ours).abs().max() <= 1e-5


def test_a_guided_teacher_and_its_student() -> None:
    (first,), (block,) = example(PAGE, "distillation"), example(PAGE, "guidance")
    names = execute(PAGE, [first.split("seed_everything(0)")[0], block])
    assert names["student"].teacher.guidance == names["teacher"].guidance


def test_the_monitors_are_callbacks() -> None:
    assert all(isinstance(callback, Callback) for callback in execute(PAGE, example(PAGE, "monitors"))["callbacks"])


def test_noise_on_the_text_fades() -> None:
    pipeline = small_pipelines.stable_diffusion()
    pipeline.set_progress_bar_config(disable=True)
    text, no_text = torch.randn(2, 2, small_pipelines.TOKENS, small_pipelines.WIDTH)
    names = execute(PAGE, example(PAGE, "cads"), torch=torch, pipeline=pipeline, text=text, no_text=no_text)
    assert len(names["images"]) == 2
    y, noise = torch.tensor([[[1.0, 2.0, 3.0, 6.0]]]), torch.tensor([[[0.5, -1.0, 0.0, 1.0]]])
    expected = torch.tensor([[[1.139843, 1.846727, 2.978743, 6.034687]]])
    torch.testing.assert_close(names["annealed"](y, 0.7, noise), expected, rtol=0, atol=1e-5)
    torch.testing.assert_close(names["annealed"](y, 0.5, noise), y)
