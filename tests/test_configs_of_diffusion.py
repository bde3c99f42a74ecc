"""Every configuration of a generator runs: shortened on a CPU, or for a few steps on a GPU that it is sized for."""

from __future__ import annotations

import json
import math
from pathlib import Path
from typing import Any

import diffusers
import pytest
import small_pipelines
import torch
from gpu.emulation import device
from lightning.pytorch import Trainer
from small_denoisers import unet_config
from torch.utils.data import DataLoader, TensorDataset

from lightning_fed.cli import FederatedCLI
from lightning_fed.data import TensorSamples
from lightning_fed.modules import DiffusionModule, DiffusionTraining
from lightning_fed.modules.diffusion import EDMDenoiser

pytestmark = [pytest.mark.integration, pytest.mark.filterwarnings("ignore:LightningCLI's args parameter")]

CONFIGS = Path(__file__).parents[1] / "configs" / "diffusion"
FOR_GPUS = sorted(path.name for path in CONFIGS.glob("*.yaml") if path.name.startswith(("cifar10", "imagenet64")))
SHORT = "--trainer.max_epochs 1 --trainer.limit_train_batches 6 --trainer.enable_model_summary false"


def train(name: str) -> FederatedCLI:
    return FederatedCLI(["fit", "--config", str(CONFIGS / name), *SHORT.split()])


@pytest.mark.parametrize("data", ["digits", "mixture"])
def test_a_teacher_and_then_its_student_train(data: str, in_tmp_path: Path) -> None:
    for name in (f"{data}_teacher", f"{data}_f_distill"):
        cli = train(f"{name}.yaml")
        assert Path(f"runs/{name}/{name}.ckpt").is_file()
    assert int(cli.model.student_step) == 2
    assert math.isfinite(cli.trainer.callback_metrics["train/loss_student"])


@pytest.mark.parametrize("name", ["digits_consistency", "digits_flow", "digits_mean_flow"])
def test_others_need_no_teacher(name: str, in_tmp_path: Path) -> None:
    cli = train(f"{name}.yaml")
    assert cli.trainer.global_step >= 6 and math.isfinite(cli.trainer.callback_metrics["train/loss"])


def for_gpus(
    name: str, folder: Path, *settings: str, tiny: bool = False
) -> tuple[DiffusionModule, Trainer, tuple[int, int, int]]:
    """Model, Trainer and images' shape of a configuration, on one device; with a small teacher, where it has one."""
    side = 32 if name.startswith("cifar10") else 64
    classes = 10 if side == 32 else 1000
    side = 8 if tiny else side
    network = unet_config(sample_size=side, in_channels=3, out_channels=3, num_class_embeds=classes)
    options = ["--trainer.devices", "1", "--trainer.num_nodes", "1", "--trainer.logger", "false", *settings]
    if not torch.cuda.is_available():
        options += ["--trainer.accelerator", "cpu"]
    if name.endswith(("f_distill.yaml", "uni_instruct.yaml")):
        DiffusionTraining(network).save_pretrained(folder / "teacher")
        options += ["--model.teacher", str(folder / "teacher")]
    elif tiny:
        options += ["--model.network", json.dumps(network | {"attention_head_dim": 8})]
    cli = FederatedCLI(["--config", str(CONFIGS / name), *options], run=False)
    return cli.model, cli.trainer, (3, side, side)


@pytest.mark.parametrize("name", FOR_GPUS)
def test_a_configuration_for_gpus_is_valid(name: str, in_tmp_path: Path) -> None:
    module, trainer, shape = for_gpus(name, in_tmp_path)
    assert module.denoiser.sample_shape == shape
    assert trainer.max_steps > 0 or trainer.max_epochs > 0


def test_a_transformer_of_its_published_size_is_built_without_its_weights() -> None:
    settings = "--trainer.accelerator cpu --trainer.devices 1 --trainer.strategy auto --trainer.logger false"
    with torch.device("meta"):
        cli = FederatedCLI(["--config", str(CONFIGS / "latents256_dit.yaml"), *settings.split()], run=False)
    # The paper's 675 million, and an embedding of time and class in each of 28 blocks, where the authors have one.
    assert sum(parameter.numel() for parameter in cli.model.denoiser.parameters()) == pytest.approx(750e6, rel=0.01)
    assert cli.model.denoiser.sample_shape == (4, 32, 32) and cli.model.denoiser.num_classes == 1000
    # Of the logarithms of DDPM's 1,000 noise levels.
    assert (cli.model.noise.mean, cli.model.noise.std) == pytest.approx((1.3504, 1.9403), abs=1e-4)
    assert cli.model.denoiser.sigma_max == pytest.approx(157.4, abs=0.1)


def test_the_network_of_sdxl_at_its_published_size() -> None:
    widths, heads = [320, 640, 1280], [5, 10, 20]
    down, up = ["DownBlock2D", *["CrossAttnDownBlock2D"] * 2], [*["CrossAttnUpBlock2D"] * 2, "UpBlock2D"]
    with torch.device("meta"):
        network = diffusers.UNet2DConditionModel(
            sample_size=128,
            block_out_channels=widths,
            down_block_types=down,
            up_block_types=up,
            transformer_layers_per_block=[1, 2, 10],
            attention_head_dim=heads,
            cross_attention_dim=2048,
            use_linear_projection=True,
            addition_embed_type="text_time",
            addition_time_embed_dim=256,
            projection_class_embeddings_input_dim=2816,
        )
    assert sum(parameter.numel() for parameter in network.parameters()) == pytest.approx(2.567e9, rel=1e-3)
    shapes = {"encoder_hidden_states": (None, 2048), "text_embeds": (1280,), "time_ids": (6,)}
    assert EDMDenoiser(network, parametrisation="epsilon").text_shapes == shapes


@pytest.mark.parametrize(
    ("name", "make", "vector"),
    [
        ("sd15", small_pipelines.stable_diffusion, None),
        ("sdxl", small_pipelines.stable_diffusion_xl, "text_embeds"),
        ("sd3", small_pipelines.sd3, "pooled_projections"),
    ],
)
def test_a_student_for_texts_trains_on_a_file(name: str, make: Any, vector: str | None, in_tmp_path: Path) -> None:
    make().save_pretrained("teacher")
    embeddings = {"encoder_hidden_states": torch.randn(16, 5, small_pipelines.WIDTH)}
    if vector:
        embeddings[vector] = torch.randn(16, 6)
    Path("data").mkdir()
    torch.save({key: torch.zeros_like(value[:1]) for key, value in embeddings.items()}, "data/no_text.pt")
    if name == "sdxl":
        embeddings["time_ids"] = torch.tensor([16, 16, 0, 0, 16, 16]).repeat(16, 1)
    TensorSamples(torch.randn(16, 4, 8, 8), embeddings).save("latents.pt")
    settings = "--trainer.accelerator cpu --trainer.devices 1 --trainer.strategy auto --trainer.logger false"
    small = "--model.teacher teacher --data.train latents.pt --trainer.max_steps 4 --data.num_workers 0"
    cli = FederatedCLI(["fit", "--config", str(CONFIGS / f"{name}_f_distill.yaml"), *settings.split(), *small.split()])
    assert cli.trainer.global_step == 4 and math.isfinite(cli.trainer.callback_metrics["train/loss_fake"])


@pytest.mark.gpu
@pytest.mark.parametrize("name", FOR_GPUS)
def test_a_configuration_for_gpus_trains(name: str, in_tmp_path: Path) -> None:
    """At the published size on a real GPU; the emulation gets a tiny network."""
    settings = "--trainer.max_steps 6 --trainer.max_epochs -1 --trainer.strategy auto"
    module, trainer, shape = for_gpus(name, in_tmp_path, *settings.split(), tiny=device.is_installed())
    images, labels = torch.rand(12, *shape) * 2 - 1, torch.arange(12) % 10
    trainer.fit(module, DataLoader(TensorDataset(images, labels), 2))
    assert trainer.global_step == 6
    assert all(math.isfinite(value) for key, value in trainer.callback_metrics.items() if "loss" in key)
