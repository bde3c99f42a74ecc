"""Deprecated keywords and hooks of the diffusion modules."""

from dataclasses import dataclass

import pytest
import torch
from torch.testing import assert_close

from lightning_fed.modules import ConsistencyTraining, DiffusionTraining, FDistill
from lightning_fed.modules.diffusion import Weighting, load_denoiser

pytestmark = pytest.mark.filterwarnings("ignore:.*is deprecated")

NETWORK = {
    "_class_name": "UNet2DModel",
    "sample_size": 4,
    "block_out_channels": [8],
    "norm_num_groups": 2,
    "down_block_types": ["DownBlock2D"],
    "up_block_types": ["UpBlock2D"],
    "num_class_embeds": 2,
}
IMAGES, SIGMA, LABELS = torch.linspace(-1, 1, 96).view(2, 3, 4, 4), torch.tensor([0.5, 2.0]), torch.tensor([0, 1])


@pytest.mark.parametrize(
    ("make", "value"),
    [(DiffusionTraining, "consistency"), (ConsistencyTraining, "edm"), (load_denoiser, "consistency")],
)
def test_renamed_keywords(make, value):
    with pytest.warns(DeprecationWarning, match="use `parametrisation`"):
        model = make(NETWORK, time_embedding=value).eval()
    assert getattr(model, "denoiser", model).parametrisation == value
    with pytest.warns(DeprecationWarning, match="use `condition`"):
        assert_close(model(IMAGES, SIGMA, class_labels=LABELS), model(IMAGES, SIGMA, LABELS))


def test_flat_keywords_of_f_distill_fill_their_groups():
    teacher = load_denoiser(NETWORK)
    with pytest.warns(DeprecationWarning, match=r"optimizers\.lr"):
        old = FDistill(teacher, lr=0.3, optimizers={"accumulate": 2}, gan_weight=0, ratio_bounds=None, features="fake")
    groups = {"gan": {"weight": 0}, "ratio": {"bounds": None}, "discriminator": {"features": "fake"}}
    assert old.hparams == FDistill(teacher, optimizers={"lr": 0.3, "accumulate": 2}, **groups).hparams
    assert old.hparams.student_every == 5


def test_overrides_may_omit_arguments_that_were_added_later():
    @dataclass(frozen=True)
    class Double(Weighting):
        def __call__(self, sigma, sigma_data):
            return torch.full_like(sigma, 2)

    class Halved(DiffusionTraining):
        def loss(self, images, sigma, noise, class_labels=None, denoiser=None):
            return super().loss(images, sigma, noise, class_labels=class_labels, denoiser=denoiser) / 2

    old, new = Halved(NETWORK, weighting=Double()), DiffusionTraining(NETWORK, weighting="uniform")
    new.load_state_dict(old.state_dict())
    assert_close(old.loss(IMAGES, SIGMA, IMAGES, LABELS, held=None), new.loss(IMAGES, SIGMA, IMAGES, LABELS))
    with pytest.raises(TypeError, match="held"):
        old.loss(IMAGES, SIGMA, IMAGES, LABELS, None, SIGMA)
