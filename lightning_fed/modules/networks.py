"""Networks for small images: two for 8x8 digits, and those that federated learning papers use."""

from __future__ import annotations

from collections import OrderedDict
from itertools import pairwise

from torch import Tensor, nn

from lightning_fed.checks import check_counts


class SmallConvNet(nn.Module):
    """Two convolutions and a linear layer: 6,186 parameters for 10 classes.

    Its normalization is GroupNorm, which keeps no running statistics: clients with different label distributions
    average badly under BatchNorm (Hsieh et al., ICML 2020, "The Non-IID Data Quagmire").

    Args:
        num_classes: size of the output.
        in_channels: channels of the images.

    Shapes:
        images ``[B, in_channels, H, W]`` of any size from 4x4 on, logits ``[B, num_classes]``.
    """

    def __init__(self, num_classes: int = 10, in_channels: int = 1) -> None:
        super().__init__()
        check_counts(num_classes=num_classes, in_channels=in_channels)
        self.layers = nn.Sequential(
            nn.Conv2d(in_channels, 16, 3, padding=1),
            nn.GroupNorm(4, 16),
            nn.ReLU(),
            nn.Conv2d(16, 32, 3, stride=2, padding=1),
            nn.GroupNorm(4, 32),
            nn.ReLU(),
            nn.AdaptiveAvgPool2d(2),
            nn.Flatten(),
            nn.Linear(32 * 2 * 2, num_classes),
        )

    def forward(self, images: Tensor) -> Tensor:
        return self.layers(images)


class MLP(nn.Module):
    """Two hidden layers of ReLUs on the flattened image: 8,970 parameters for the 8x8 digits.

    Args:
        num_classes: size of the output.
        in_channels: channels of the images.
        image_size: side of the square images, in pixels.
        hidden_size: units of each hidden layer.

    Shapes:
        images ``[B, in_channels, image_size, image_size]``, logits ``[B, num_classes]``.
    """

    def __init__(self, num_classes: int = 10, in_channels: int = 1, image_size: int = 8, hidden_size: int = 64) -> None:
        super().__init__()
        check_counts(num_classes=num_classes, in_channels=in_channels)
        check_counts(image_size=image_size, hidden_size=hidden_size)
        self.layers = nn.Sequential(
            nn.Flatten(),
            nn.Linear(in_channels * image_size**2, hidden_size),
            nn.ReLU(),
            nn.Linear(hidden_size, hidden_size),
            nn.ReLU(),
            nn.Linear(hidden_size, num_classes),
        )

    def forward(self, images: Tensor) -> Tensor:
        return self.layers(images)


def lenet(num_classes: int = 10, in_channels: int = 1, image_size: int = 28) -> nn.Module:
    """LeNet with ReLU and max pooling, as in NIID-Bench: 44,426 parameters for Fashion-MNIST.

    Args:
        num_classes: size of the output.
        in_channels: channels of the images.
        image_size: side of the square images in pixels, at least 16.
    """
    return two_convolutions((in_channels, 6, 16), (120, 84, num_classes), image_size)


def fedavg_cnn(num_classes: int = 10, in_channels: int = 1, image_size: int = 28) -> nn.Module:
    """The CNN of McMahan et al. (2017) without padding, as in PFLlib: 582,026 parameters for Fashion-MNIST.

    Args:
        num_classes: size of the output.
        in_channels: channels of the images.
        image_size: side of the square images in pixels, at least 16.
    """
    return two_convolutions((in_channels, 32, 64), (512, num_classes), image_size)


def two_convolutions(channels: tuple[int, int, int], widths: tuple[int, ...], image_size: int) -> nn.Sequential:
    """Two 5x5 convolutions with max pooling, then linear layers; its parts are ``features`` and the last ``head``."""
    check_counts(in_channels=channels[0], num_classes=widths[-1])
    check_counts(16, image_size=image_size)
    layers: list[nn.Module] = []
    for before, after in pairwise(channels):
        layers += [nn.Conv2d(before, after, 5), nn.MaxPool2d(2), nn.ReLU()]  # equal to ReLU first, and cheaper
    layers.append(nn.Flatten())
    side = ((image_size - 4) // 2 - 4) // 2
    for before, after in pairwise((channels[-1] * side**2, *widths[:-1])):
        layers += [nn.Linear(before, after), nn.ReLU()]
    return nn.Sequential(OrderedDict(features=nn.Sequential(*layers), head=nn.Linear(widths[-2], widths[-1])))


def gn_lenet(num_classes: int = 10, in_channels: int = 3, image_size: int = 32) -> nn.Module:
    """GN-LeNet (Hsieh et al., ICML 2020) as in MoDeST's code: 85,354 parameters for CIFAR-10.

    Args:
        num_classes: size of the output.
        in_channels: channels of the images.
        image_size: side of the square images in pixels, at least 16.
    """
    check_counts(in_channels=in_channels, num_classes=num_classes)
    check_counts(16, image_size=image_size)
    layers = [nn.Conv2d(in_channels, 32, 5, padding=2), nn.MaxPool2d(3, 2), nn.GroupNorm(2, 32), nn.ReLU()]
    for channels in (32, 64):
        layers += [nn.Conv2d(32, channels, 5, padding=2), nn.GroupNorm(2, channels), nn.MaxPool2d(3, 2), nn.ReLU()]
    head = nn.Linear(64 * ((image_size - 7) // 8) ** 2, num_classes)
    return nn.Sequential(OrderedDict(features=nn.Sequential(*layers, nn.Flatten()), head=head))


def resnet18_cifar(num_classes: int = 10, in_channels: int = 3) -> nn.Module:
    """ResNet-18 for 32x32 images, as papers on CIFAR use it: a 3x3 stem without stride or pooling.

    timm's ``resnet18`` begins with the stem for 224x224 images, which leaves 8x8 pixels of a CIFAR image.

    Args:
        num_classes: size of the output.
        in_channels: channels of the images.
    """
    import timm

    network = timm.create_model("resnet18", num_classes=num_classes, in_chans=in_channels)
    network.conv1 = nn.Conv2d(in_channels, 64, kernel_size=3, padding=1, bias=False)
    network.maxpool = nn.Identity()
    return network
