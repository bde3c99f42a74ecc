"""What metrics of generators look at: the pixels themselves, or the features of a classifier.

Any module from images to features ``[B, d]`` with an attribute ``num_features`` (d) will do, for
``torchmetrics.image.fid.FrechetInceptionDistance(feature=...)`` too.

Shapes: B = images of a batch.
"""

from __future__ import annotations

import copy
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING

import torch
from torch import Tensor, nn

from lightning_fed.checks import check_counts, check_flags, check_names, check_paths, first_line, given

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


class InceptionFeatures(nn.Module):
    """The 2,048 Inception-v3 features of the standard FID. Needs torch-fidelity (the ``fid`` extra).

    Images are rounded to 8 bits and resized as in the original TensorFlow code, which is torchmetrics'
    ``antialias=False``.

    Args:
        weights: path of torch-fidelity's ``weights-inception-2015-12-05-6726825d.pth``. None downloads it once.

    Shapes:
        images float ``[B, C, H, W]`` in [0, 1], of one channel or three; features ``[B, 2048]``.

    Raises:
        ValueError: if the weights cannot be downloaded or loaded.
    """

    num_features = 2048

    def __init__(self, weights: str | Path | None = None) -> None:
        super().__init__()
        check_paths(**given(weights=weights))
        try:
            from torch_fidelity import feature_extractor_inceptionv3 as inception  # type: ignore[import-untyped]
        except ModuleNotFoundError as error:
            raise ModuleNotFoundError("Inception features need torch-fidelity: pip install torch-fidelity.") from error
        path = None if weights is None else str(Path(weights).expanduser())
        try:
            if path is not None:  # torch-fidelity unpickles without restrictions, so reject files with code first
                torch.load(path, map_location="cpu", weights_only=True)
            with torch.random.fork_rng(devices=[]):
                self.network = inception.FeatureExtractorInceptionV3("inception-v3-compat", ["2048"], path)
        except Exception as error:
            problem = "weights cannot be downloaded" if path is None else f"weights={path!r} cannot be loaded"
            raise ValueError(
                f"Inception {problem} ({first_line(error)}). Copy {inception.URL_INCEPTION_V3} to this machine and "
                "pass it as InceptionFeatures(weights=...), or as --inception-weights to lightning-fed sample."
            ) from error

    def forward(self, images: Tensor) -> Tensor:
        if images.ndim != 4 or images.shape[1] not in (1, 3) or not images.is_floating_point():
            raise ValueError(
                f"images are {images.dtype} {list(images.shape)}, but Inception needs floats in [0, 1] of shape "
                "[batch, 1 or 3, height, width]. Convert them, or use another extractor."
            )
        pixels = (images.float() * 255).round().clamp(0, 255).byte().expand(-1, 3, -1, -1)
        with torch.autocast(images.device.type, enabled=False):
            features: Tensor = self.network.eval()(pixels)[0]
        return features


class TimmFeatures(nn.Module):
    """Penultimate-layer features of a timm model. Pretrained weights are downloaded once.

    Distances are comparable only for the same extractor. ``"vit_large_patch14_dinov2.lvd142m"`` agrees best with human
    judgement (Stein et al. 2023, arXiv 2306.04675). Published FID values use :class:`InceptionFeatures`.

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
        self.size = known["input_size"][1:]
        for statistic in ("mean", "std"):
            self.register_buffer(statistic, torch.tensor(known[statistic]).view(-1, 1, 1), persistent=False)
        # timm's num_features is the width before the hidden layer that some heads have.
        self.num_features = int(self(torch.zeros(1, *known["input_size"])).shape[1])

    def forward(self, images: Tensor) -> Tensor:
        large = nn.functional.interpolate(images.float(), self.size, mode="bicubic", antialias=True).clamp(0, 1)
        features: Tensor = self.network.eval()((large - self.mean) / self.std)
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
