"""Reads the published files of the torchvision datasets."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from lightning_fed.files.idx import find_idx, read_idx


@dataclass(frozen=True)
class VisionSource:
    """What torchvision does not tell about a data set.

    Attributes:
        torchvision_class: its name in ``torchvision.datasets``.
        num_classes: K.
        mean: of each channel over the training set, pixels in [0, 1].
        std: likewise.
        crops: training images are padded by 4 and cropped at random.
        flips: training images are mirrored at random.
    """

    torchvision_class: str
    num_classes: int
    mean: tuple[float, ...]
    std: tuple[float, ...]
    crops: bool = False
    flips: bool = False


SOURCES: dict[str, VisionSource] = {
    "cifar10": VisionSource("CIFAR10", 10, (0.4914, 0.4822, 0.4465), (0.247, 0.2435, 0.2616), crops=True, flips=True),
    "cifar100": VisionSource("CIFAR100", 100, (0.507, 0.4865, 0.4409), (0.267, 0.2564, 0.2762), crops=True, flips=True),
    "emnist": VisionSource("EMNIST", 47, (0.1751,), (0.3332,)),
    "svhn": VisionSource("SVHN", 10, (0.4377, 0.4438, 0.4728), (0.198, 0.201, 0.197), crops=True),
    "mnist": VisionSource("MNIST", 10, (0.1307,), (0.3081,)),
    "fashion-mnist": VisionSource("FashionMNIST", 10, (0.2860,), (0.3530,)),
}
IDX_PREFIXES = {  # of the test and the training files
    "mnist": ("t10k", "train"),
    "fashion-mnist": ("t10k", "train"),
    "emnist": ("emnist-balanced-test", "emnist-balanced-train"),
}
# MNIST and Fashion-MNIST have the same file names and sizes. Their first ten training labels tell them apart.
FIRST_LABELS = {(5, 0, 4, 1, 9, 2, 1, 3, 1, 4): "mnist", (9, 0, 0, 3, 0, 2, 7, 2, 5, 5): "fashion-mnist"}


def read_published(name: str, root: Path, train: bool) -> tuple[Tensor, Tensor]:
    """Images uint8 ``[S, channels, height, width]`` and labels int64 ``[S]`` of the training or the test set.

    Raises:
        ValueError: if files are missing, damaged, or of another dataset.
    """
    files = idx_files(name, root, train)
    if files is None:
        return as_tensors(torchvision_dataset(name, root, train))
    images, labels = read_idx(files[0], 3), read_idx(files[1], 1)
    if len(images) != len(labels):
        raise ValueError(
            f"{str(files[0])!r} has {len(images)} images, but {str(files[1])!r} has {len(labels)} labels. Download or "
            "copy both again."
        )
    if (found := FIRST_LABELS.get(tuple(labels[:10].tolist()), name)) != name:
        raise ValueError(f"{str(files[1])!r} belongs to {found}, not to {name}. Set name={found!r}, or another root.")
    return torch.from_numpy(images).unsqueeze(1), torch.from_numpy(labels).long()


def prepare(name: str, root: Path, download: bool) -> None:
    """Download missing files if allowed, and unpack a CIFAR archive that lies in ``root``."""
    for train in (True, False):
        if idx_files(name, root, train) is None and (download or has_only_archive(name, root)):
            torchvision_dataset(name, root, train, download=True)


def has_only_archive(name: str, root: Path) -> bool:
    """Whether the intact CIFAR archive is there, not yet unpacked: torchvision then unpacks it without a network."""
    from torchvision import datasets

    dataset = getattr(datasets, SOURCES[name].torchvision_class)
    if not hasattr(dataset, "tgz_md5") or (root / dataset.base_folder).exists():
        return False
    return bool(datasets.utils.check_integrity(root / dataset.filename, dataset.tgz_md5))


def idx_folders(name: str, root: Path) -> list[Path]:
    own = root / SOURCES[name].torchvision_class
    return [own / "raw", own, root / name, root / "raw", root]


def idx_files(name: str, root: Path, train: bool) -> tuple[Path, Path] | None:
    """The images and the labels, from the first folder that has both."""
    for folder in idx_folders(name, root) if name in IDX_PREFIXES else ():
        prefix = IDX_PREFIXES[name][train]
        images, labels = (find_idx(f"{prefix}-{kind}-ubyte", folder) for kind in ("images-idx3", "labels-idx1"))
        if images and labels:
            return images, labels
    return None


def torchvision_dataset(name: str, root: Path, train: bool, download: bool = False) -> Any:
    from torchvision import datasets

    part: dict[str, Any] = {"train": train}
    if name == "svhn":
        part = {"split": "train" if train else "test"}
    elif name == "emnist":
        part["split"] = "balanced"
    try:
        return getattr(datasets, SOURCES[name].torchvision_class)(root, download=download, **part)
    except (RuntimeError, OSError) as error:  # OSError: no network, or a folder that cannot be written
        copy = "copy the files there"
        if name in IDX_PREFIXES:
            prefix, folder = IDX_PREFIXES[name][train], idx_folders(name, root)[0]
            copy = (
                f"copy {prefix}-images-idx3-ubyte.gz and {prefix}-labels-idx1-ubyte.gz, gzipped or unpacked, there or "
                f"to {str(folder)!r}"
            )
        if download:
            fix = f"The download failed ({error}): {copy} from a machine that has a network."
        else:
            fix = f"Set download=True on a machine that has a network, or {copy}."
        raise ValueError(f"{name} is not complete in root={str(root)!r}. {fix}") from error


def as_tensors(dataset: Any) -> tuple[Tensor, Tensor]:
    """Images uint8 ``[S, channels, height, width]`` and labels int64 ``[S]`` of a torchvision data set."""
    images = torch.as_tensor(dataset.data)
    if images.ndim == 3:
        images = images.unsqueeze(1)
    elif images.shape[-1] == 3:
        images = images.permute(0, 3, 1, 2)
    labels = dataset.targets if hasattr(dataset, "targets") else dataset.labels
    return images.contiguous(), torch.as_tensor(labels, dtype=torch.int64)
