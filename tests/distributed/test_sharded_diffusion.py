"""Diffusion modules under ``ModelParallelStrategy`` on two gloo ranks, against DDP on the same ranks."""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import diffusers
import lightning.pytorch as pl
import pytest
import torch
import torch.distributed as dist
from documentation import ROOT, example, execute
from federations import silent_trainer
from lightning.pytorch.callbacks import WeightAveraging
from lightning.pytorch.strategies import ModelParallelStrategy
from lightning.pytorch.utilities.model_helpers import is_overridden
from ranks import run_ranks
from saved_weights import saved_weights
from small_consistency import SeedsEachStep
from small_denoisers import coloured, dit_config, unet_config
from small_distillations import distance
from torch import Tensor, nn
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor
from torch.utils.data import DataLoader, TensorDataset

from lightning_fed.callbacks import GenerativeMetrics, SampleGrid
from lightning_fed.modules import diffusion
from lightning_fed.modules.diffusion import ConsistencyTraining, EDMDenoiser, FDistill, load_denoiser

pytestmark = pytest.mark.integration

PAGE = ROOT / "docs/diffusion/sharding.md"
RATES = {"lr": 1e-3, "gradient_clip": 0.05}
SMALLEST_UNET = unet_config(block_out_channels=[8], down_block_types=["DownBlock2D"], up_block_types=["UpBlock2D"])


class Block(nn.Module):
    def __init__(self, norm: type[nn.Module]) -> None:
        super().__init__()
        self.first, self.norm, self.second = nn.Linear(4, 5, bias=False), norm(5), nn.Linear(5, 4)

    def forward(self, x: Tensor) -> Tensor:
        return x + self.second(self.norm(self.first(x)).tanh())


class Network(nn.Module):
    """Of images ``[1, 2, 2]`` in two classes; with uneven shards, and buffers that follow each rank's data."""

    def __init__(self, norm: type[nn.Module] = nn.BatchNorm1d) -> None:
        super().__init__()
        self.config = {"num_class_embeds": 3, "_no_class": 2, "sample_size": 2, "in_channels": 1}
        self.classes, self.blocks = nn.Embedding(3, 4), nn.ModuleList([Block(norm), Block(norm)])

    def forward(self, x: Tensor, time: Tensor, class_labels: Tensor | None = None) -> Tensor:
        features = x.flatten(1) + self.classes(class_labels) + (time[:, None] / 100).sin()
        for block in self.blocks:
            features = block(features)
        return features.view_as(x)


def teacher(norm: type[nn.Module] = nn.BatchNorm1d) -> EDMDenoiser:
    torch.manual_seed(0)
    return EDMDenoiser(Network(norm), sigma_max=5.0, parametrisation="flow")


def f_distill(norm: type[nn.Module] = nn.BatchNorm1d, **settings: Any) -> FDistill:
    defaults = {"discriminator": {"layers": ["blocks.0", "blocks.1.second"]}, "optimizers": RATES, "student_every": 2}
    return FDistill(teacher(norm), **{**defaults, "gan": {"weight": 0.5}, **settings})


def consistency() -> ConsistencyTraining:
    """Ranks begin with different weights, of which those of rank zero count."""
    taught_by = teacher()
    torch.manual_seed(1 + int(os.environ.get("RANK", 0)))
    return ConsistencyTraining(Network(), taught_by, lr=0.01, total_steps=4, ema_decay=0.9)


def loader() -> DataLoader[Any]:
    images = torch.rand(16, 1, 2, 2, generator=torch.Generator().manual_seed(0)) * 2 - 1
    return DataLoader(TensorDataset(images, torch.arange(16) % 2), 4)


def sharded(**settings: Any) -> ModelParallelStrategy:
    return ModelParallelStrategy(**{"data_parallel_size": 2, "tensor_parallel_size": 1, **settings})


def fit(module: Any, strategy: Any, data: Any = None, ckpt_path: str | None = None, **settings: Any) -> pl.Trainer:
    data = data or loader()
    trainer = silent_trainer(strategy, 2, **{"max_epochs": 2, **settings})
    torch.manual_seed(trainer.global_rank)
    trainer.fit(module, data, data if is_overridden("validation_step", module) else None, ckpt_path=ckpt_path)
    return trainer


def full(value: Tensor) -> Tensor:
    return value.full_tensor() if isinstance(value, DTensor) else value


def mean_gradients(trainer: pl.Trainer) -> Tensor:
    """Adam's first moments: its steps hardly show the size of a gradient."""
    groups = [(optimizer.state, group) for optimizer in trainer.optimizers for group in optimizer.param_groups]
    moments = [state[each]["exp_avg"] for state, group in groups for each in group["params"] if each.requires_grad]
    return torch.cat([full(moment).flatten() for moment in moments])


def weights(module: nn.Module) -> dict[str, Tensor]:
    """Full weights, with the buffers of rank zero, which DDP sends before the next forward pass."""
    state = module.state_dict()
    found = [{name: full(value) for name, value in state.items()}]
    dist.broadcast_object_list(found)
    return {name: value.clone() for name, value in found[0].items()}


def like_ddp(make: Callable[[], Any], data: Any = None, callbacks: Callable[[], list[Any]] = list, **settings: Any):
    """Trains under both strategies and compares; returns the sharded module and its Trainer."""
    results = []
    for strategy in ("ddp_find_unused_parameters_true", sharded()):
        module = make()
        before = weights(module.denoiser)
        trainer = fit(module, strategy, data, callbacks=callbacks(), **settings)
        assert distance(before, weights(module.denoiser)) > 1e-4
        samples = [module.sample(2, seed=0)]
        dist.broadcast_object_list(samples)
        logged = trainer.callback_metrics if trainer.is_global_zero else {}
        relative = {name: value.asinh() for name, value in logged.items() if name.startswith("train/loss")}
        results.append({**weights(module), **relative, "samples": samples[0], "gradients": mean_gradients(trainer)})
    torch.testing.assert_close(*results, rtol=0, atol=1e-5)
    held = [*module.teacher.parameters()] if hasattr(module, "teacher") else []
    assert all(isinstance(parameter, DTensor) for parameter in [*module.parameters(), *held])
    return module, trainer


def guided_distillation_with_monitors() -> None:
    def monitors() -> list[pl.Callback]:
        return [SampleGrid(2, num=4), GenerativeMetrics(2, num=12, batch_size=4, plots=False)]

    guidance = {"name": "cfg", "scale": 2.0, "interval": (1.5, 3.0)}  # which some batches of one rank miss
    module, trainer = like_ddp(partial(f_distill, guidance=guidance, objective="sid"), callbacks=monitors)
    assert trainer.callback_metrics["gen/frechet_distance"].isfinite()
    assert any(Path().rglob("epoch=0002.png"))
    for network in (module.denoiser, module.fake_score, module.teacher, module.generator):
        assert all(isinstance(block, FSDPModule) for block in network.network.blocks)


def distillation_of_several_steps_with_accumulation() -> None:
    reads = {"features": "fake", "layers": ["blocks.0.second"]}
    like_ddp(partial(f_distill, sampling_steps=3, discriminator=reads, optimizers={**RATES, "accumulate": 2}))


def consistency_distillation_with_validation() -> None:
    class SamplesFirst(pl.Callback):
        """In inference mode, like ``Trainer.validate`` on GPUs."""

        @torch.inference_mode()
        def on_train_start(self, trainer: pl.Trainer, module: Any) -> None:
            module.sample(2, seed=0)

    module, trainer = like_ddp(consistency, callbacks=lambda: [SamplesFirst()], gradient_clip_val=0.05)
    (validated,) = silent_trainer(sharded(), 2).validate(module, loader(), verbose=False)
    assert validated["val/loss"] == pytest.approx(float(trainer.callback_metrics["val/loss"]))


def guidance_distillation() -> None:
    like_ddp(
        lambda: diffusion.GuidanceDistillation(teacher(), {"name": "cfg", "scale": 2.0}, sampling_steps=2, lr=0.01)
    )


def training_of_a_transformer() -> None:
    def make() -> diffusion.DiffusionTraining:
        torch.manual_seed(0)
        network = dit_config(out_channels=2, num_layers=2, attention_bias=False)
        return diffusion.DiffusionTraining(network, lr=1e-3, sampling_steps=2)

    like_ddp(make, DataLoader(coloured(8), 4), max_epochs=1)


def mixed_precision_keeps_no_whole_block() -> None:
    held, gradients = [], []
    for strategy in ("ddp_find_unused_parameters_true", sharded()):
        module = f_distill()
        gradients.append(mean_gradients(fit(module, strategy, precision="bf16-mixed", max_steps=4)))
        for network in (module.denoiser, module.teacher):
            with saved_weights(20) as count, torch.autocast("cpu"):
                output = network(torch.ones(2, 1, 2, 2, requires_grad=True), torch.ones(2), torch.arange(2))
            held.append(count())
            output.sum().backward()
    assert held == [4, 4, 0, 0]
    torch.testing.assert_close(*gradients, rtol=0, atol=0.02 * float(gradients[0].abs().max()))


def resumes(make: Callable[[], Any], is_distributed: bool, *callbacks: pl.Callback) -> None:
    """From after the first step, where the average lags behind and an optimizer may not have stepped."""
    strategy, path = partial(sharded, save_distributed_checkpoint=is_distributed), f"distributed_{is_distributed}.ckpt"

    class SavesFirstStep(pl.Callback):
        def on_train_batch_end(self, trainer: pl.Trainer, *args: Any) -> None:
            if trainer.global_step == 1:
                trainer.save_checkpoint(path)

    data, straight, resumed = DataLoader(loader().dataset, 8), make(), make()
    trainer = fit(straight, strategy(), data, max_epochs=3, callbacks=[*callbacks, SavesFirstStep()])
    assert sum(int(next(iter(optimizer.state.values()))["step"]) for optimizer in trainer.optimizers) == 3
    fit(resumed, strategy(), data, path, max_epochs=3, callbacks=[*callbacks])
    torch.testing.assert_close(weights(resumed), weights(straight), rtol=0, atol=0)


def export_as_documented() -> None:
    module = FDistill(load_denoiser(SMALLEST_UNET))
    fit(module, sharded(), DataLoader(coloured(4), 2), max_epochs=1).save_checkpoint("last.ckpt", weights_only=True)
    drawn = module.sample(2, seed=0)
    with pytest.raises(ValueError, match="save_pretrained needs full weights"):
        module.save_pretrained("one-step")
    with pytest.raises(ValueError, match="DDPStrategy needs full weights"):
        fit(module, "ddp_find_unused_parameters_true")
    with pytest.raises(ValueError, match="is a distributed checkpoint"):
        FDistill.load_from_checkpoint("last.ckpt")
    if dist.get_rank() == 0:
        student = execute(PAGE, example(PAGE, "consolidate"))["student"]
        torch.testing.assert_close(student.sample(2, seed=0), drawn)
        assert type(diffusers.DiffusionPipeline.from_pretrained("one-step").unet) is diffusers.UNet2DModel


def refusals() -> None:
    with pytest.raises(ValueError, match="data_parallel_size=2, tensor_parallel_size=1"):
        fit(f_distill(), ModelParallelStrategy())
    for kind in (diffusion.MeanFlow, diffusion.ContinuousConsistencyTraining):
        with pytest.raises(ValueError, match="forward-mode derivatives"):
            fit(kind(SMALLEST_UNET), sharded())
    with pytest.raises(ValueError, match="remove the callback and set ema_decay"):
        fit(consistency(), sharded(), callbacks=[WeightAveraging()])
    with pytest.raises(ValueError, match="denoiser is on the meta device"):
        fit(consistency().to("meta"), sharded())
    fake = teacher()
    reader = diffusion.FeatureDiscriminator(fake, ["blocks.0"])
    with pytest.raises(ValueError, match="pass its settings instead"):
        fit(f_distill(fake_score=fake, discriminator=reader), sharded())
    with pytest.raises(ValueError, match="fake_score and discriminator share parameters"):
        fit(f_distill(fake_score=fake, discriminator=nn.Sequential(fake.network.blocks[0])), sharded())
    module = consistency()
    module.scale = nn.Parameter(torch.ones(1))
    with pytest.raises(ValueError, match="the parameter scale is not sharded"):
        fit(module, sharded())


CASES: dict[str, Callable[[], None]] = {
    case.__name__: case
    for case in (
        guided_distillation_with_monitors,
        distillation_of_several_steps_with_accumulation,
        consistency_distillation_with_validation,
        guidance_distillation,
        training_of_a_transformer,
        mixed_precision_keeps_no_whole_block,
        export_as_documented,
        refusals,
    )
} | {
    "resume_from_a_folder": partial(resumes, partial(f_distill, nn.LayerNorm), True),
    "resume_from_a_file": partial(resumes, consistency, False, SeedsEachStep()),
}


def on_rank(folder: Path) -> list[str]:
    os.chdir(folder)
    dist.init_process_group("gloo")
    passed = []
    for name, case in CASES.items():
        case()
        passed.append(name)
    return passed


def test_all_cases_on_two_ranks(tmp_path: Path) -> None:
    """In one launch, because each costs seconds of imports."""
    assert run_ranks(2, on_rank, tmp_path) == [[*CASES]] * 2


def test_other_strategies_find_no_configure_model() -> None:
    module = consistency()
    assert not is_overridden("configure_model", module)
    silent_trainer("auto", max_epochs=1).fit(module, loader())
    assert not is_overridden("configure_model", module)


def test_an_inexact_resume_warns() -> None:
    module = consistency()
    module.trainer = pl.Trainer(strategy=ModelParallelStrategy(), accelerator="cpu", logger=False)
    module.trainer.ckpt_path = "last.ckpt"
    with pytest.warns(UserWarning, match="checkpoints lack the random state"):
        module.on_train_start()
