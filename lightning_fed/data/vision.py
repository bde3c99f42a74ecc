"""Image data sets of torchvision, federated."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any, Literal, get_args

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader, Dataset, TensorDataset

from lightning_fed.checks import check_choice, check_flags, check_names, check_numbers, check_paths
from lightning_fed.data.client_data_module import ClientDataModule, Splits, client_options
from lightning_fed.data.vision_files import SOURCES, prepare, read_published
from lightning_fed.partition import Partitioner

VisionName = Literal["cifar10", "cifar100", "emnist", "svhn", "mnist", "fashion-mnist"]
VisionPixels = Literal["standard", "symmetric", "unit"]
VAL_FRACTION = 0.1


class VisionDataModule(ClientDataModule):
    """CIFAR-10/100, EMNIST (its "balanced" split, 47 classes), SVHN, MNIST or Fashion-MNIST.

    Images are float32 ``[channels, height, width]``, normalised by the training set's mean and standard deviation. In
    training CIFAR images are padded by 4, cropped at random and mirrored; SVHN images are only cropped; the others are
    left as they are. With ``pixels="symmetric"``, for generators, no image is cropped, for they would learn the black
    borders. The test set is the published one. Needs torchvision.

    Args:
        name: the data set.
        root: folder with the files as they are published (``.gz``, or unpacked), or in torchvision's layout.
        num_clients: number of clients; must equal the strategy's.
        partitioner: assigns samples to clients; None means IID.
        download: fetch absent files into ``root``, once a node, before training.
        augment: crop and mirror training images, where that is usual (see above).
        val_fraction: fraction of the published training set, in [0, 1), drawn with ``seed`` and kept from all clients
            for validation: 5,000 images of CIFAR by default. 0 trains on everything, without validation.
        batch_size: samples in a client's minibatch.
        eval_batch_size: samples in a minibatch of validation, test and prediction.
        num_workers: worker processes of each loader.
        client_eval_split: fraction of each client's samples held out to evaluate its own model on, without
            augmentation.
        drop_last: drop each client's last minibatch if it is incomplete.
        seed: random seed for the validation set and of the partition.
        pixels: ``"standard"``: normalised; ``"symmetric"``: in [-1, 1], and no crops; ``"unit"``: in [0, 1].
        validate_on: ``"test"`` trains on the whole training set and validates on the test set, as most papers do, so
            ``val/acc`` is the test accuracy per round. Choosing a round or settings by it overestimates the accuracy.
        pool_test: add the test images to the training set before anything is held out or partitioned, as PFLlib does.
            There is then no common test set: set ``client_eval_split`` and ``val_fraction=0`` to evaluate.

    Raises:
        ValueError: as :class:`ClientDataModule`; if ``name`` or ``pixels`` is unknown; when the data are first used, if
            they are absent.
    """

    def __init__(
        self,
        name: VisionName,
        root: str | Path = "data",
        num_clients: int = 20,
        partitioner: Partitioner | None = None,
        download: bool = False,
        augment: bool = True,
        val_fraction: float = VAL_FRACTION,
        batch_size: int = 50,
        eval_batch_size: int = 500,
        num_workers: int = 0,
        client_eval_split: float = 0.0,
        drop_last: bool = False,
        seed: int = 0,
        pixels: VisionPixels = "standard",
        *,
        validate_on: Literal["held-out", "test"] = "held-out",
        pool_test: bool = False,
    ) -> None:
        super().__init__(**client_options(locals()))
        check_names(name=name, pixels=pixels)
        check_paths(root=root)
        check_flags(download=download, augment=augment, pool_test=pool_test)
        check_choice("validate_on", validate_on, "held-out", "test")
        check_numbers("[0, 1)", val_fraction=val_fraction)
        if name not in get_args(VisionName):
            raise ValueError(f"name={name!r} is not a known data set: choose one of {', '.join(get_args(VisionName))}.")
        if pixels not in get_args(VisionPixels):
            raise ValueError(
                f'pixels={pixels!r} is unknown: use "standard" (normalised) or "symmetric" for [-1, 1], or "unit" for '
                "[0, 1]."
            )
        if validate_on == "test" and pool_test:
            raise ValueError('pool_test=True trains on the test set, so validate_on="test" cannot use it. Remove one.')
        if validate_on == "test" and val_fraction not in (0, VAL_FRACTION):
            raise ValueError(f'validate_on="test" holds nothing out, but val_fraction={val_fraction}. Remove one.')
        self.name: str = name
        self.source = SOURCES[name]
        self.root = Path(root).expanduser()
        self.download = download
        self.augment = augment
        self.val_fraction = 0.0 if validate_on == "test" else val_fraction
        self.validate_on = validate_on
        self.pool_test = pool_test
        self.pixels: VisionPixels = pixels

    @property
    def num_classes(self) -> int:
        return self.source.num_classes

    def prepare_data(self) -> None:
        prepare(self.name, self.root, self.download)

    def test_dataloader(self) -> DataLoader[Any]:
        if self.pool_test:
            raise ValueError("pool_test=True leaves no test set. Set client_eval_split and call validate instead.")
        return super().test_dataloader()

    def splits(self) -> Splits:
        images, labels = read_published(self.name, self.root, train=True)
        test_images, test_labels = read_published(self.name, self.root, train=False)
        if self.pool_test:
            images, labels = torch.cat([images, test_images]), torch.cat([labels, test_labels])
        shuffled = np.random.default_rng(self.seed).permutation(len(labels))
        val_size = round(self.val_fraction * len(labels))
        val, train = (torch.from_numpy(np.sort(part)) for part in np.split(shuffled, [val_size]))
        normalise, augment = self._transforms(images.shape[-1])
        test = None if self.pool_test else TensorDataset(normalise(test_images), test_labels)
        held_out = TensorDataset(normalise(images[val]), labels[val]) if val_size else None
        validation = test if self.validate_on == "test" else held_out
        if augment is None:
            return Splits(TensorDataset(normalise(images[train]), labels[train]), validation, test)
        images, labels = images[train], labels[train]
        return Splits(
            TransformedImages(images, labels, augment), validation, test, TransformedImages(images, labels, normalise)
        )

    def _transforms(self, size: int) -> tuple[Callable[[Tensor], Tensor], Callable[[Tensor], Tensor] | None]:
        """From uint8 ``[..., channels, height, width]`` to a model's input: always; for training, None if the same."""
        from torchvision.transforms import v2

        published = [*self.source.mean], [*self.source.std]
        mean, std = {"standard": published, "symmetric": ([0.5], [0.5]), "unit": ([0.0], [1.0])}[self.pixels]
        normalise = v2.Compose([v2.ToDtype(torch.float32, scale=True), v2.Normalize(mean, std)])
        random: list[torch.nn.Module] = []
        if self.source.crops and self.pixels != "symmetric":
            random.append(v2.RandomCrop(size, padding=4))
        random += [v2.RandomHorizontalFlip()] if self.source.flips else []
        return normalise, v2.Compose([*random, normalise]) if random and self.augment else None


class TransformedImages(Dataset[tuple[Tensor, Tensor]]):
    """Images in memory that are transformed each time they are read.

    Args:
        images: uint8 ``[S, channels, height, width]``.
        targets: int64 ``[S]``.
        transform: from one image to a model's input.
    """

    def __init__(self, images: Tensor, targets: Tensor, transform: Callable[[Tensor], Tensor]) -> None:
        self.images = images
        self.targets = targets
        self.transform = transform

    def __len__(self) -> int:
        return len(self.targets)

    def __getitem__(self, index: int) -> tuple[Tensor, Tensor]:
        return self.transform(self.images[index]), self.targets[index]
