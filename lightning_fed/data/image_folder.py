"""Images in folders, of a class each or all in one: ImageNet at any size, or pictures of one's own."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
from PIL import Image, ImageOps
from torch import Tensor
from torch.utils.data import Dataset

from lightning_fed.checks import check_counts, check_flags, check_paths
from lightning_fed.data.client_data_module import ClientDataModule, Splits, client_options
from lightning_fed.data.image_listing import ImageListing, list_images
from lightning_fed.partition import Partitioner


def load_image(path: str) -> Image.Image | Tensor:
    """An image in colours, upright; one of 16 bits as numbers in [0, 1], ``[3, H, W]``.

    Raises:
        ValueError: naming the file, if it cannot be read, or holds numbers whose range nobody knows.
    """
    try:
        with Image.open(path) as image:
            return in_colours(image)
    except (OSError, ValueError) as error:
        raise ValueError(f"{path!r} cannot be used as an image: {error}") from error


def in_colours(image: Image.Image) -> Image.Image | Tensor:
    """The same for an open file. What is transparent shows white, as on paper."""
    if image.mode == "F" or (image.mode == "I" and image.format == "TIFF"):
        raise ValueError("its pixel range is unknown; save it with 8 or 16 bits.")
    ImageOps.exif_transpose(image, in_place=True)
    if image.mode.startswith("I"):  # 16 bits, which PIL would cut off at 255
        return torch.from_numpy(np.asarray(image, dtype=np.float32) / 65535).expand(3, -1, -1)
    if image.has_transparency_data:
        image = Image.alpha_composite(Image.new("RGBA", image.size, "white"), image.convert("RGBA"))
    return image.convert("RGB")


class ImageFolderDataModule(ClientDataModule):
    """The image files under ``root/train/<class>/`` and, if it is there, ``root/val/<class>/``.

    Without ``train/``, the class folders are in ``root``. Images without classes lie in ``root/train/`` and
    ``root/val/`` themselves, or all in ``root``; their class is 0. Hidden and system files are ignored, and other files
    that are not used are counted in a warning.

    Images are float32 ``[3, image_size, image_size]`` in [-1, 1], as generators expect: the shorter side is resized,
    with antialiasing, and the middle is cut out. In training they are mirrored at random. Classes are numbered in the
    order of their names. Files are read when they are needed; ``num_workers`` processes hide that. Grey ones and those
    with 16 bits or a palette are read too, turned as their EXIF data says, and white where they are transparent.

    Args:
        root: the folder.
        image_size: side of the square images in pixels.
        num_clients: number of clients; must equal the strategy's.
        partitioner: assigns samples to clients; None means IID.
        mirror: mirror training images at random.
        batch_size: samples in a client's minibatch.
        eval_batch_size: samples in a minibatch of validation and prediction.
        num_workers: worker processes of each loader.
        client_eval_split: fraction of each client's samples held out to evaluate its own model on, not mirrored.
        drop_last: drop each client's last minibatch if it is incomplete.
        seed: random seed for the partition.
        classes: the names of all classes, in the order of their labels; a folder may then lack some. Sites with their
            own folders pass the same list.

    Raises:
        ValueError: as :class:`ClientDataModule`; when the data are first used, if there is no such folder of images, or
            ``val`` has a class that ``train`` lacks.
    """

    def __init__(
        self,
        root: str | Path,
        image_size: int,
        num_clients: int = 1,
        partitioner: Partitioner | None = None,
        mirror: bool = True,
        batch_size: int = 32,
        eval_batch_size: int = 32,
        num_workers: int = 0,
        client_eval_split: float = 0.0,
        drop_last: bool = False,
        seed: int = 0,
        *,
        classes: list[str] | None = None,
    ) -> None:
        super().__init__(**client_options(locals()))
        check_paths(root=root)
        check_counts(image_size=image_size)
        check_flags(mirror=mirror)
        if classes is not None and (np.ndim(classes) != 1 or len({*map(str, classes)}) != len(classes)):
            raise ValueError(f"classes={classes!r} must be a list of different folder names.")
        self.root, self.image_size, self.mirror = Path(root), image_size, mirror
        self.classes = None if classes is None else [*map(str, classes)]

    @property
    def num_classes(self) -> int:
        """K, the number of ``classes``; by default that of the training set's class folders."""
        return len(self.classes or getattr(self.datasets.train, "classes", ())) or super().num_classes

    def splits(self) -> Splits:
        train, val = list_images(self.root, self.classes)
        plain = self._transform(mirror=False)
        return Splits(
            ImageFiles(train, self._transform(self.mirror)),
            None if val is None else ImageFiles(val, plain),
            train_for_evaluation=ImageFiles(train, plain),
        )

    def _transform(self, mirror: bool) -> Any:
        from torchvision.transforms import v2

        crop = [v2.Resize(self.image_size), v2.CenterCrop(self.image_size)]
        flip = [v2.RandomHorizontalFlip()] if mirror else []
        scale = [v2.ToImage(), v2.ToDtype(torch.float32, scale=True), v2.Normalize([0.5] * 3, [0.5] * 3)]
        return v2.Compose([*crop, *flip, *scale])


class ImageFiles(Dataset[tuple[Tensor, int]]):
    """Images that are read when they are needed, with the attributes of torchvision's ``ImageFolder``.

    Args:
        listing: the files and their classes.
        transform: from an image to a model's input.
    """

    def __init__(self, listing: ImageListing, transform: Callable[[Any], Tensor]) -> None:
        self.root, self.transform = listing.folder, transform
        self.classes = listing.classes
        self.class_to_idx = {name: label for label, name in enumerate(self.classes)}
        self.samples = self.imgs = listing.samples
        self.targets = [label for _, label in self.samples]

    @property
    def paths(self) -> Sequence[str]:
        """The file of each sample."""
        return [path for path, _ in self.samples]

    def __len__(self) -> int:
        return len(self.samples)

    def __getitem__(self, index: int) -> tuple[Tensor, int]:
        path, label = self.samples[index]
        return self.transform(load_image(path)), label
