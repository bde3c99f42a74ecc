"""The Fourier time embedding of improved consistency training."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from federations import silent_trainer
from small_denoisers import batches, dit_config, unet_config

from lightning_fed.modules.diffusion import ConsistencyTraining, load_denoiser
from lightning_fed.modules.diffusion.denoisers.fourier import FourierFeatures


def test_features_approximate_the_gaussian_kernel_of_their_scale() -> None:
    times = torch.tensor([0.0, -4.0, 8.0, 30.0])
    features = FourierFeatures(20_000, 0.02)(times)
    kernel = torch.exp(-((2 * torch.pi * 0.02 * times) ** 2) / 2)
    torch.testing.assert_close(features @ features[0] / 10_000, kernel, atol=0.02, rtol=0)


def test_the_embedding_is_fixed_and_survives_saving(in_tmp_path: Path) -> None:
    module = ConsistencyTraining(unet_config(_fourier_scale=0.02), parametrisation="edm")
    trainer = silent_trainer("auto", max_steps=2)
    trainer.fit(module, batches())
    trainer.save_checkpoint("run.ckpt")
    assert ConsistencyTraining.load_from_checkpoint("run.ckpt").sample(2, seed=0).equal(module.sample(2, seed=0))
    module.generator.network.save_pretrained("bare")
    for source in ("run.ckpt", "bare"):
        embedding = load_denoiser(source, parametrisation="edm").network.time_proj
        assert embedding.frequencies.equal(FourierFeatures(8, 0.02).frequencies)


def test_unsupported_uses_are_rejected() -> None:
    with pytest.raises(ValueError, match="_fourier_scale cannot be exported"):
        ConsistencyTraining(unet_config(_fourier_scale=0.02)).to_pipeline()
    with pytest.raises(ValueError, match="_fourier_scale=0"):
        load_denoiser(unet_config(_fourier_scale=0))
    with pytest.raises(ValueError, match="DiTTransformer2DModel does not have"):
        load_denoiser(dit_config(_fourier_scale=0.02))
