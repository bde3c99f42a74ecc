"""Every module that is told classes, whole or as an adapter: on two ranks, resumed, with an average of weights."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import numpy as np
import peft
import pytest
import torch
from federations import silent_trainer
from lightning.pytorch.callbacks import EMAWeightAveraging, LambdaCallback, ModelCheckpoint
from ranks import run_ranks
from small_denoisers import CLASSES, batches, unet_config
from torch import Tensor, nn

from lightning_fed import DFedSAMStrategy, FedAvgStrategy, client_models
from lightning_fed.modules import (
    ConsistencyTraining,
    ContinuousConsistencyTraining,
    DiffusionTraining,
    FDistill,
    GuidanceDistillation,
    MeanFlow,
)

pytestmark = pytest.mark.integration

NETWORK, GUIDANCE = unet_config(num_class_embeds=CLASSES + 1), {"name": "cfg", "scale": 2.0}


def teacher() -> DiffusionTraining:
    return DiffusionTraining(NETWORK, label_dropout=0.3, sampling_steps=2)


def adapted_student() -> FDistill:
    taught_by, adapter = teacher(), peft.LoraConfig(r=2, target_modules=["conv1"])
    network = peft.get_peft_model(taught_by.generator.copy(boundary=False).network, adapter)
    return FDistill(taught_by, network, guidance=GUIDANCE, student_every=2)


MODULES: dict[str, Any] = {
    "f-distill of an adapter": adapted_student,
    "diffusion": teacher,
    "consistency": lambda: ConsistencyTraining(NETWORK, total_steps=4),
    "continuous consistency": lambda: ContinuousConsistencyTraining(teacher=teacher(), guidance=GUIDANCE),
    "mean flow": lambda: MeanFlow(NETWORK, label_dropout=0.3, guidance_scale=2.0),
    "distilled guidance": lambda: GuidanceDistillation(teacher(), GUIDANCE, sampling_steps=2),
}


def trained_weights(module: nn.Module) -> Tensor:
    return torch.cat([parameter.detach().flatten() for parameter in module.parameters() if parameter.requires_grad])


def fit(name: str, algorithm: Any, folder: Path, ranks: int, resume: Path | None = None) -> np.ndarray:
    """Two clients, two rounds of two local steps; how far the weights have moved."""
    pl.seed_everything(0, verbose=False)
    start = trained_weights(module := MODULES[name]())
    save = ModelCheckpoint(folder, "{step}", save_top_k=-1, every_n_train_steps=3)
    strategy = algorithm(num_clients=2, optimizer_state="keep")
    trainer = silent_trainer(strategy, ranks, max_epochs=2, callbacks=[save], enable_checkpointing=True)
    trainer.fit(module, batches(16), ckpt_path=resume)
    return (trained_weights(module) - start).numpy()


CASES = [
    ("f-distill of an adapter", FedAvgStrategy),
    ("f-distill of an adapter", DFedSAMStrategy),
    ("diffusion", DFedSAMStrategy),
    ("consistency", FedAvgStrategy),
    ("continuous consistency", FedAvgStrategy),
    ("mean flow", DFedSAMStrategy),
    ("distilled guidance", FedAvgStrategy),
    ("distilled guidance", DFedSAMStrategy),
]


def fit_all(folder: Path, ranks: int, resume: Path | None = None) -> dict[str, np.ndarray]:
    moved = {}
    for name, algorithm in CASES:
        case = f"{name}, {algorithm.__name__}"
        moved[case] = fit(name, algorithm, folder / case, ranks, resume and resume / case / "step=3.ckpt")
    return moved


def test_two_ranks_that_resume_within_a_round_end_as_one_process(tmp_path: Path) -> None:
    assert {name for name, _ in CASES} == set(MODULES)
    alone = fit_all(tmp_path / "alone", 1)
    whole = run_ranks(2, fit_all, tmp_path / "whole", 2, timeout=600)
    resumed = run_ranks(2, fit_all, tmp_path / "resumed", 2, tmp_path / "whole", timeout=600)
    for case, moved in alone.items():
        assert np.isfinite(moved).all() and moved.any(), case
    np.testing.assert_equal([*whole, *resumed], [alone] * 4)


@pytest.mark.parametrize("name", MODULES)
def test_samples_come_from_the_average_of_consensus_models(name: str) -> None:
    module, seen = MODULES[name](), []
    look = LambdaCallback(on_train_epoch_end=lambda _, module: seen.append(trained_weights(module)))
    callbacks = [look, EMAWeightAveraging(decay=0.75)]
    trainer = silent_trainer(FedAvgStrategy(num_clients=2), max_epochs=2, callbacks=callbacks)
    trainer.fit(module, batches(16))
    (first, second), decay = seen, 0.75**trainer.num_training_batches
    assert module.generator is module.denoiser and (first - second).abs().max() > 1e-6
    torch.testing.assert_close(trained_weights(module), decay * first + (1 - decay) * second, rtol=3e-7, atol=1e-9)


def test_each_client_has_an_adapter_of_its_own(tmp_path: Path) -> None:
    module = adapted_student()
    trainer = silent_trainer(FedAvgStrategy(num_clients=2, own_parameters=["denoiser.*lora_*"]), max_epochs=1)
    trainer.fit(module, batches(16))
    trainer.save_checkpoint(tmp_path / "last.ckpt")
    one, other = client_models(tmp_path / "last.ckpt").values()
    differ = [name for name in one if name.startswith("denoiser.") and not torch.equal(one[name], other[name])]
    assert differ and all("lora_" in name for name in differ)
    images = []
    for model in (one, other):
        module.load_state_dict(model)
        images.append(module.sample(2, seed=0))
    assert not torch.equal(*images)
