"""The minority score of normal data is known."""

from __future__ import annotations

import pytest
import torch
from small_denoisers import Zero

from lightning_fed.modules.diffusion import EDMDenoiser, rarity


def test_images_far_from_the_mean_are_rare() -> None:
    """``(sigma^4 x^2 + sigma^2) / (1 + sigma^2)^2``."""
    torch.manual_seed(0)
    images = torch.tensor([0.0, 1.0, 3.0]).view(3, 1, 1, 1).expand(3, 1, 256, 256)
    denoiser = EDMDenoiser(Zero(), sigma_data=1.0)
    assert rarity(denoiser, images, 0.5).tolist() == pytest.approx([0.16, 0.20, 0.52], rel=0.01)
    assert denoiser.training
    with pytest.raises(ValueError, match="sigma=0"):
        rarity(denoiser, images, 0)
