"""What a pipeline knows of its network is not lost on the way: through adapters, parts of folders, exports, soups."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import diffusers
import peft
import pytest
import small_pipelines
import torch
from small_denoisers import unet_config

from lightning_fed.federation.checkpoints.client_models import SavedModel
from lightning_fed.merging import average, merge_adapters, uniform_soup
from lightning_fed.modules.diffusion import (
    ContinuousConsistencyTraining,
    DiffusionTraining,
    FDistill,
    GaussianStart,
    GuidanceDistillation,
    load_denoiser,
)

pytestmark = pytest.mark.integration


def test_an_adapter_on_the_teacher_begins_as_the_teacher() -> None:
    teacher = DiffusionTraining(unet_config(num_class_embeds=3), parametrisation="v_prediction", label_dropout=0.1)
    network = peft.get_peft_model(teacher.generator.copy(False).network, peft.LoraConfig(target_modules=["conv1"]))
    student, x = GuidanceDistillation(teacher, {"name": "cfg", "scale": 2.0}, network), torch.randn(2, 1, 8, 8)
    torch.testing.assert_close(student(x, 1.0), teacher(x, 1.0))
    with pytest.raises(ValueError, match="has the weights of the teacher, which was trained with 'v_prediction'"):
        ContinuousConsistencyTraining(network, teacher)


@pytest.mark.parametrize("name", ["stable_diffusion", "stable_diffusion_xl", "sd3", "flux"])
def test_a_pipeline_loads_the_adapter(name: str, tmp_path: Path) -> None:
    pipeline = getattr(small_pipelines, name)()
    pipeline.save_pretrained(tmp_path)
    denoiser = load_denoiser(tmp_path)
    denoiser.network.add_adapter(peft.LoraConfig(r=2, lora_alpha=6, target_modules=["to_q"], init_lora_weights=False))
    module = DiffusionTraining(denoiser, ema_decay=None)
    module.save_lora_adapter(tmp_path / "adapter")
    merged, part = module.to_pipeline(base=pipeline), "unet" if hasattr(pipeline, "unet") else "transformer"
    pipeline.load_lora_weights(str(tmp_path / "adapter"))
    pipeline.fuse_lora(components=[part])
    pipeline.unload_lora_weights()
    torch.testing.assert_close(getattr(pipeline, part).state_dict(), getattr(merged, part).state_dict())


@pytest.mark.parametrize("name", ["sd3", "flux"])
def test_a_flow_keeps_its_shift(name: str, tmp_path: Path) -> None:
    pipeline = getattr(small_pipelines, name)()
    pipeline.save_pretrained(tmp_path)
    exported = DiffusionTraining(tmp_path, sampler="euler").to_pipeline(base=pipeline)
    for scheduler in (pipeline.scheduler, exported.scheduler):
        scheduler.set_timesteps(4, mu=0.7)
    assert torch.equal(exported.scheduler.sigmas, pipeline.scheduler.sigmas)


def test_other_solvers_tell_the_same_of_their_network(tmp_path: Path) -> None:
    network = load_denoiser(unet_config()).network
    solvers = {"edm": diffusers.EDMDPMSolverMultistepScheduler(), "flow": diffusers.FlowMatchHeunDiscreteScheduler()}
    for parametrisation, scheduler in solvers.items():
        diffusers.DDPMPipeline(network, scheduler).save_pretrained(tmp_path)
        assert load_denoiser(tmp_path).parametrisation == parametrisation


def test_what_would_draw_other_images_is_refused(tmp_path: Path) -> None:
    small_pipelines.stable_diffusion().save_pretrained(tmp_path)
    with pytest.raises(ValueError, match=r"teacher is the bare UNet2DConditionModel .* name its whole pipeline"):
        FDistill(tmp_path / "unet")
    with pytest.raises(
        ValueError, match=r"base=StableDiffusionXLPipeline is for networks with the text embeddings .*time_ids"
    ):
        DiffusionTraining(tmp_path).to_pipeline(base=small_pipelines.stable_diffusion_xl())
    module = DiffusionTraining(unet_config())
    module.start = GaussianStart(torch.randn(100, 1, 8, 8), sigma=2.0)
    with pytest.raises(ValueError, match=r"module\.start cannot be exported"):
        module.to_pipeline()


def saved(adapter: Any, seed: int = 0) -> SavedModel:
    torch.manual_seed(seed)
    module, checkpoint = DiffusionTraining(peft.get_peft_model(load_denoiser(unet_config()).network, adapter)), {}
    module.on_save_checkpoint(checkpoint)
    return SavedModel(module.state_dict(), checkpoint)


def test_adapters_that_have_no_sum_are_refused() -> None:
    lora = peft.LoraConfig(target_modules=["conv1"])
    with pytest.raises(ValueError, match="do not share an initialization"):
        merge_adapters([saved(lora), saved(lora, seed=1)])
    with pytest.raises(ValueError, match="scales of single layers"):
        merge_adapters([saved(lora), saved(peft.LoraConfig(target_modules=["conv1"], alpha_pattern={"conv1": 1}))])
    with pytest.raises(ValueError, match="averaging their factors does not average their products"):
        average([saved(peft.LoHaConfig(target_modules=["conv1"]))] * 2)


@pytest.mark.parametrize("shared", ["denoiser.network.pos_embed.pos_embed", "fake_score.network.weight"])
def test_what_unrelated_generators_share_is_no_common_start(shared: str) -> None:
    with pytest.raises(ValueError, match="do not share an initialization"):
        uniform_soup([{shared: torch.ones(9, 9), "denoiser.network.weight": row[None]} for row in torch.eye(2)])
