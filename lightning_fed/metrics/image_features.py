"""What metrics of generators look at: the pixels themselves, or the features of a small classifier.

Any module from images to features ``[B, d]`` with an attribute ``num_features`` (d) will do, for
``torchmetrics.image.fid.FrechetInceptionDistance(feature=...)`` too.

Shapes: B = images of a batch.
"""

from __future__ import annotations

import copy
from functools import cache
from typing import TYPE_CHECKING

import torch
from torch import Tensor, nn

from lightning_fed.checks import check_counts, check_flags, check_names

if TYPE_CHECKING:
    from lightning_fed.modules import SmallConvNet

EPOCHS, BATCH_SIZE, LEARNING_RATE, SEED = 20, 64, 3e-3, 0


class PixelFeatures(nn.Module):
    """Images as vectors, ``[B, ...]`` to ``[B, d]``.

    Args:
        num_features: number of elements d per image.
    """

    def __init__(self, num_features: int) -> None:
        super().__init__()
        check_counts(num_features=num_features)
        self.num_features = num_features

    def forward(self, images: Tensor) -> Tensor:
        return images.flatten(1)


class TimmFeatures(nn.Module):
    """Penultimate-layer features of a timm model. Pretrained weights are downloaded once.

    Distances are comparable only for the same extractor. ``"vit_large_patch14_dinov2.lvd142m"`` agrees best with human
    judgement (Stein et al. 2023, arXiv 2306.04675). Published FID values use the weights of torch-fidelity's
    Inception-v3: ``FrechetInceptionDistance(feature=2048)`` of torchmetrics.

    Args:
        name: model name, one of ``timm.list_models(pretrained=True)``.
        pretrained: whether to load pretrained weights instead of random ones.

    Attributes:
        num_features: feature dimension d.

    Shapes:
        images float ``[B, C, H, W]`` in [0, 1], of one channel or three, which are scaled to the size that the network
        was trained with; features ``[B, d]``.

    Raises:
        ValueError: if timm has no such network.
    """

    mean: Tensor
    std: Tensor

    def __init__(self, name: str, pretrained: bool = True) -> None:
        import timm  # takes over a second, and every program with one of our callbacks imports this file

        super().__init__()
        check_names(name=name)
        check_flags(pretrained=pretrained)
        if not timm.is_model(name):
            raise ValueError(f"name={name!r} is not a timm model: use a name from timm.list_models().")
        self.network = timm.create_model(name, pretrained, num_classes=0).requires_grad_(False).eval()
        known = timm.data.resolve_model_data_config(self.network)
        self.num_features, self.size = int(self.network.num_features), known["input_size"][1:]
        for statistic in ("mean", "std"):
            self.register_buffer(statistic, torch.tensor(known[statistic]).view(-1, 1, 1), persistent=False)

    def forward(self, images: Tensor) -> Tensor:
        large = nn.functional.interpolate(images.float(), self.size, mode="bicubic", antialias=True).clamp(0, 1)
        features: Tensor = self.network((large - self.mean) / self.std)
        return features


class DigitsFeatures(nn.Module):
    """The 128 penultimate-layer features of a small convolutional network trained on scikit-learn's digits.

    The first instance in a process trains for a few seconds on the 1,197 training images of
    :class:`~lightning_fed.data.DigitsDataModule`, from a fixed seed; it reaches 99 % accuracy on the other 600 images.
    Nothing is downloaded.

    Attributes:
        classifier: the network, from images to logits ``[B, 10]``.

    Shapes:
        images float ``[B, 1, 8, 8]`` in [0, 1]; features ``[B, 128]``.
    """

    num_features = 128

    def __init__(self) -> None:
        super().__init__()
        self.classifier = copy.deepcopy(trained_on_digits())
        self.requires_grad_(False).eval()

    def forward(self, images: Tensor) -> Tensor:
        if images.shape[1:] != (1, 8, 8):
            raise ValueError(
                f"images are {list(images.shape)}, but this network accepts only digits of shape [batch, 1, 8, 8]."
            )
        features: Tensor = self.classifier.layers[:-1](images.float())
        return features


@cache
def trained_on_digits() -> SmallConvNet:
    """A classifier of digits in [0, 1]; global random numbers stay as they are."""
    # These stand on metrics.
    from lightning_fed.data import DigitsDataModule
    from lightning_fed.modules import SmallConvNet

    images, labels = DigitsDataModule().datasets.train[:]
    with torch.random.fork_rng(devices=[]), torch.inference_mode(False), torch.enable_grad():
        torch.manual_seed(SEED)
        network = SmallConvNet()
        optimizer = torch.optim.Adam(network.parameters(), lr=LEARNING_RATE)
        for _ in range(EPOCHS):
            for batch in torch.randperm(len(images)).split(BATCH_SIZE):
                optimizer.zero_grad()
                nn.functional.cross_entropy(network(images[batch]), labels[batch]).backward()
                optimizer.step()
        optimizer.zero_grad()
    return network
