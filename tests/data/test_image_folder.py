"""Images in folders become images in [-1, 1], labelled by their folders."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from PIL import ExifTags, Image

from lightning_fed.data import ImageFolderDataModule
from lightning_fed.partition import Shards


def write_images(root: Path, part: str, classes: dict[str, int], size: tuple[int, int] = (12, 8)) -> None:
    """For each class so many images, black on the left half and white on the right."""
    for name, count in classes.items():
        (root / part / name).mkdir(parents=True)
        for number in range(count):
            pixels = np.zeros((size[1], size[0], 3), np.uint8)
            pixels[:, size[0] // 2 :] = 255
            Image.fromarray(pixels).save(root / part / name / f"{number}.png")


def test_images_are_cut_square_and_lie_between_minus_one_and_one(tmp_path: Path) -> None:
    write_images(tmp_path, "train", {"cat": 3, "dog": 5})
    write_images(tmp_path, "val", {"cat": 1, "dog": 1})
    data = ImageFolderDataModule(tmp_path, image_size=8, mirror=False)
    image, label = data.datasets.train[7]
    assert image.shape == (3, 8, 8) and image.dtype == torch.float32 and label == 1
    assert (image[..., :3] == -1).all() and (image[..., 5:] == 1).all()
    assert data.num_classes == 2 and data.labels.tolist() == [0] * 3 + [1] * 5
    assert len(data.datasets.val) == 2


def test_training_images_are_mirrored_and_others_are_not(tmp_path: Path) -> None:
    write_images(tmp_path, "train", {"cat": 1})
    write_images(tmp_path, "val", {"cat": 1})
    splits = ImageFolderDataModule(tmp_path, image_size=8).datasets
    torch.manual_seed(0)
    corners = {float(splits.train[0][0][0, 0, 0]) for _ in range(20)}
    assert corners == {-1.0, 1.0}
    for part in (splits.val, splits.train_for_evaluation):
        assert {float(part[0][0][0, 0, 0]) for _ in range(20)} == {-1.0}


@pytest.mark.parametrize("parts", [("",), ("train", "val")])
def test_images_without_classes_lie_in_one_folder(parts: tuple[str, ...], tmp_path: Path) -> None:
    write_images(tmp_path, "elsewhere", {"cat": 5})
    for part in parts:
        (tmp_path / "mine" / part).mkdir(parents=True, exist_ok=True)
        for file in (tmp_path / "elsewhere" / "cat").iterdir():
            shutil.copy(file, tmp_path / "mine" / part)
        (tmp_path / "mine" / part / "notes.txt").write_text("no image")
    data = ImageFolderDataModule(tmp_path / "mine", image_size=8, num_clients=2, mirror=False)
    images, labels = next(iter(data.train_dataloader()))
    assert images.shape == (5, 3, 8, 8) and (images[..., :3] == -1).all() and labels.tolist() == [0] * 5
    assert data.num_classes == 1 and (data.datasets.val is not None) == (len(parts) == 2)


def test_clients_can_have_classes_of_their_own(tmp_path: Path) -> None:
    write_images(tmp_path, "train", {"cat": 4, "dog": 4})
    data = ImageFolderDataModule(tmp_path, image_size=8, num_clients=2, partitioner=Shards(1))
    assert [set(data.labels[shard]) for shard in data.train_dataset.client_indices] in ([{0}, {1}], [{1}, {0}])


GREY = np.array([[0, 51], [204, 255]], np.uint8)
COLOURS = np.array([[[255, 0, 0], [0, 204, 0]], [[0, 0, 255], [51, 51, 204]]], np.uint8)
# How much of a colour is there: all, 4/5, 1/5, nothing; the rest is white.
OPACITY = np.array([[255, 204], [51, 0]], np.uint8)[..., None]
ON_WHITE = [[[255, 0, 0], [51, 214.2, 51]], [[204, 204, 255], [255, 255, 255]]]

TURNED = Image.Exif()
TURNED[ExifTags.Base.Orientation] = 6  # to be shown turned clockwise


def picture(pixels: np.ndarray, mode: str | None = None) -> Image.Image:
    """Of four squares of 8 x 8 pixels, which JPEG keeps apart."""
    return Image.fromarray(pixels.repeat(8, 0).repeat(8, 1), mode)


def palette() -> Image.Image:
    image = picture(np.array([[0, 1], [2, 3]], np.uint8), "P")
    image.putpalette(COLOURS.tobytes())
    return image


@pytest.mark.parametrize(
    ("image", "name", "settings", "expected"),
    [
        (picture(GREY), "grey.png", {}, GREY),
        (picture(GREY.astype(np.uint16) * 257), "grey16.png", {}, GREY),
        (picture(GREY.astype(">u2") * 257), "grey16.tif", {}, GREY),
        (picture(GREY.astype(np.int32) * 257), "grey16.pgm", {}, GREY),
        (picture(GREY > 99), "bits.png", {}, np.array([[0, 0], [255, 255]])),
        (picture(COLOURS), "colours.png", {}, COLOURS),
        (palette(), "palette.png", {}, COLOURS),
        (palette(), "clear_palette.png", {"transparency": OPACITY.tobytes()}, ON_WHITE),
        (picture(np.concatenate([COLOURS, OPACITY], 2)), "clear.png", {}, ON_WHITE),
        (picture(np.concatenate([0 * OPACITY, OPACITY], 2), "LA"), "clear_grey.png", {}, 255 - OPACITY[..., 0]),
        # Cyan is white without red; a fifth of black leaves four fifths of the light.
        (
            picture(np.array([[[255, 0, 0, 0], [0, 0, 0, 51]]] * 2, np.uint8), "CMYK"),
            "inks.jpg",
            {},
            [[[0, 255, 255], [204] * 3]] * 2,
        ),
        (picture(GREY), "turned.jpg", {"exif": TURNED}, GREY[::-1].T),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_every_kind_of_file_has_its_colours(
    image: Image.Image, name: str, settings: dict[str, Any], expected: Any, tmp_path: Path
) -> None:
    (tmp_path / "train" / "it").mkdir(parents=True)
    image.save(tmp_path / "train" / "it" / name, quality=100, **settings)
    found, _ = ImageFolderDataModule(tmp_path, image_size=16, mirror=False).datasets.train[0]
    values = torch.as_tensor(np.array(expected), dtype=torch.float32) / 127.5 - 1
    values = values.permute(2, 0, 1) if values.ndim == 3 else values.expand(3, 2, 2)
    tolerance = 0.02 if name.endswith("jpg") else 0.005  # of 8 bits
    torch.testing.assert_close(found, values.repeat_interleave(8, 1).repeat_interleave(8, 2), rtol=0, atol=tolerance)


@pytest.mark.parametrize(
    ("image", "name", "message"),
    [
        (picture(GREY / np.float32(255)), "floats.tif", "range"),
        (picture(GREY.astype(np.int32)), "integers.tif", "range"),
        (picture(GREY), "torn.png", "truncated"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_other_files_are_refused_by_name(image: Image.Image, name: str, message: str, tmp_path: Path) -> None:
    (tmp_path / "train" / "it").mkdir(parents=True)
    image.save(file := tmp_path / "train" / "it" / name)
    if name == "torn.png":
        file.write_bytes(file.read_bytes()[:-30])
    with pytest.raises(ValueError, match=f"{name}' cannot be used as an image: .*{message}"):
        _ = ImageFolderDataModule(tmp_path, image_size=16).datasets.train[0]


def test_bad_folders(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match=r"image_size=0"):
        ImageFolderDataModule(tmp_path, image_size=0)
    with pytest.raises(ValueError, match=r"must be in train/<class>/"):
        _ = ImageFolderDataModule(tmp_path, image_size=8).datasets
    write_images(tmp_path, "train", {"cat": 1})
    write_images(tmp_path, "val", {"dog": 1})
    with pytest.raises(ValueError, match=r"different classes: \['cat', 'dog'\]"):
        _ = ImageFolderDataModule(tmp_path, image_size=8).datasets


def test_given_classes_keep_their_labels_where_a_folder_lacks_some(tmp_path: Path) -> None:
    write_images(tmp_path, "train", {"cat": 1, "fox": 2})
    write_images(tmp_path, "val", {"fox": 1})
    data = ImageFolderDataModule(tmp_path, image_size=8, classes=["fox", "dog", "cat", "owl"])
    assert data.labels.tolist() == [2, 0, 0] and data.datasets.val[0][1] == 0 and data.num_classes == 4
    with pytest.raises(ValueError, match=r"has the folders \['cat'\]"):
        ImageFolderDataModule(tmp_path, image_size=8, classes=["fox"]).splits()
