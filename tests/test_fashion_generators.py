"""All stages of the Fashion-MNIST generator benchmark, for a few steps on synthetic files."""

from __future__ import annotations

import json
import struct
from pathlib import Path

import pytest
import torch

from benchmarks.diffusion.fashion_mnist import interleaved, main

pytestmark = [pytest.mark.integration, pytest.mark.filterwarnings("ignore:LightningCLI's args parameter")]


def test_stages_train_resume_and_evaluate(in_tmp_path: Path) -> None:
    for split in ("train", "t10k"):
        for name, values in ("images", torch.randint(256, (20, 28, 28))), ("labels", torch.arange(20) % 10):
            header = struct.pack(f">{values.ndim + 1}I", 0x800 + values.ndim, *values.shape)
            Path(f"{split}-{name}-idx{values.ndim}-ubyte").write_bytes(header + values.byte().numpy().tobytes())
    short = ["--root=.", "--out=out", "--per-class=1", "--trainer.limit_train_batches=2", "--data.batch_size=2"]
    main([*short, "--trainer.max_epochs=1"])
    rows = json.loads(Path("out/results.json").read_text())
    assert [row["evaluations"] for row in rows] == [0, 35, 9, 9, 1, 1, 1, 1, 2, 1, 1, 1, 2]
    assert len(set(rows[-1]["frechet_distance"])) == 3
    assert all(torch.tensor(row["frechet_distance"]).isfinite().all() for row in rows)
    assert len([*Path("out").glob("*.png")]) == len(rows) and not Path("runs").exists()

    main([*short, "--trainer.max_epochs=2", "--trainer.limit_train_batches=3", "--stages", "f_distill"])
    assert torch.load("out/f_distill.ckpt")["global_step"] == 2 + 3


def test_real_images_are_ordered_like_samples() -> None:
    labels = torch.randperm(30) % 10
    assert interleaved(labels, labels).tolist() == [*range(10)] * 3
