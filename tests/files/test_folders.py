"""Image and text folders are read as people keep them."""

from __future__ import annotations

import tracemalloc
from pathlib import Path

import pytest
from PIL import Image
from torchvision.datasets import ImageFolder

from lightning_fed.data import ImageFolderDataModule, TextDataModule

CLUTTER = "train/a/._0.png train/.ipynb_checkpoints/0.png train/a/Thumbs.db __MACOSX/train/0.png .DS_Store"


def images(root: Path, names: str) -> ImageFolderDataModule:
    for name in names.split():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        Image.new("RGB", (2, 2)).save(root / name, "PNG")
    return ImageFolderDataModule(root, image_size=2)


@pytest.mark.filterwarnings("error:Skipped")
@pytest.mark.parametrize(
    ("names", "train", "val"),
    [
        (f"train/a/0.png train/b/0.PNG {CLUTTER}", [0, 1], None),
        ("0.png 1.png .ipynb_checkpoints/0.png", [0, 0], None),
        ("a/0.png b/0.png b/more/1.png", [0, 1, 1], None),
        ("train/a/0.png train/b/0.png train/c/0.png val/c/0.png", [0, 1, 2], [2]),
        ("Training/a/0.png Training/b/0.png Valid/b/0.png", [0, 1], [1]),
    ],
)
def test_image_layouts(tmp_path: Path, names: str, train: list[int], val: list[int] | None) -> None:
    splits = images(tmp_path, names).datasets
    assert [label for _, label in splits.train] == train
    assert (splits.val and [label for _, label in splits.val]) == val


def test_images_are_in_the_order_of_torchvision(tmp_path: Path) -> None:
    data = images(tmp_path, "B/10.png B/2.png a/x/y/0.png a/x-1/0.png a/x/1.png a/z.png a-b/0.png")
    assert data.datasets.train.samples == ImageFolder(tmp_path).samples


@pytest.mark.parametrize(
    ("names", "message"),
    [
        ("a/0.png a/1.heic a/2.heic", r"Skipped 2 files .*'a/1\.heic'"),
        ("a/0.png a/1.png 2.png", "Skipped 1 image .* in no class folder"),
        ("train/a/0.png validation/0.png", "validation' is not used for validation"),
        ("train/0.png car/0.png", "Skipped 1 folder .*'car'"),
    ],
)
def test_skipped_images_are_counted(tmp_path: Path, names: str, message: str) -> None:
    with pytest.warns(UserWarning, match=message):
        images(tmp_path, names).splits()


@pytest.mark.parametrize(
    ("names", "message"),
    [
        ("0.png 1.png copies/0.png", "has 2 images without a class, and 1 in subfolders"),
        ("seg_train/a/0.png seg_test/a/0.png", "'seg_train' has only subfolders"),
    ],
)
def test_ambiguous_image_layouts_are_rejected(tmp_path: Path, names: str, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        images(tmp_path, names).splits()


@pytest.mark.filterwarnings("ignore:.*Windows-1252")
def test_text_files(tmp_path: Path) -> None:
    files = {"1.txt": "utf-8-sig", "2.TXT": "utf-16", "10.txt": "cp1252", "._1.txt": "utf-8", "notes.md": "utf-8"}
    for name, encoding in files.items():
        (tmp_path / name).write_bytes(f"é\r\n{name}".encode(encoding))
    with pytest.warns(UserWarning, match=r"Skipped 1 file .*'notes\.md'"):
        dataset = TextDataModule(tmp_path, length=5, num_clients=3).train_dataset
    texts = [bytes(dataset[shard[0]][0].tolist()).decode() for shard in dataset.client_indices]
    assert texts == ["é\n1.", "é\n2.", "é\n10"] and dataset.client_ids == ["1", "2", "10"]


def test_text_takes_less_than_three_times_its_size(tmp_path: Path) -> None:
    size = (tmp_path / "all.txt").write_bytes(("ten bytes " * 200_000 + "\N{GRINNING FACE}").encode())
    tracemalloc.start()
    try:
        data = TextDataModule(tmp_path, num_clients=1)
        data.setup("fit")
        assert tracemalloc.get_traced_memory()[1] < 3 * size
    finally:
        tracemalloc.stop()
    assert data.datasets.train.characters.nbytes == size
