"""Finds the splits, classes and image files in a folder."""

from __future__ import annotations

import unicodedata
from pathlib import Path
from typing import NamedTuple

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.files.folders import files_below, list_folder, warn_of_skipped

EXTENSIONS = (".bmp", ".jpeg", ".jpg", ".pgm", ".png", ".ppm", ".tif", ".tiff", ".webp")
TRAIN, VAL, TEST = ("train", "training"), ("val", "valid", "validation"), ("test", "testing")
NO_CLASS = ""


class ImageListing(NamedTuple):
    """The images of one split: its folder, the class names by label, and each file with its label."""

    folder: Path
    classes: list[str]
    samples: list[tuple[str, int]]


def list_images(root: Path, classes: list[str] | None) -> tuple[ImageListing, ImageListing | None]:
    """The training images, and the validation images if there are any.

    Args:
        root: has ``train/`` and perhaps ``val/``, or is the training folder itself.
        classes: all class names by label; None for the training set's folders.

    Raises:
        ValueError: if there are no images, a class is unknown, or the layout is ambiguous.
    """
    classes = None if classes is None else [unicodedata.normalize("NFC", name) for name in classes]
    files, folders = list_folder(root)
    candidates = [folder for folder in folders if folder.name not in (classes or ())]
    train, val, test = (_named(candidates, names) for names in (TRAIN, VAL, TEST))
    if train is None and classes is not None and any(list_folder(root / name)[1] for name in TRAIN):
        train = _named(folders, TRAIN)  # "train" is both a class and the split
    others = [folder for folder in folders if folder not in (train, val)]
    if train is None:
        found = _by_class(root, files, [folder for folder in others if folder != test], keeps_empty=False)
        _reject_splits_as_classes(root, found)
    else:
        found = _by_class(train, *list_folder(train), keeps_empty=True)
        warn_of_skipped([*filter(_is_image, files)], root, "image", f"training images are in {train.name}/")
    unused = [folder for folder in others if train is not None or folder == test]
    warn_of_skipped(unused, root, "folder", "only the training and validation folders, or the given classes, are read")
    training = _labelled(train or root, found, classes)
    try:
        return training, None if val is None else _validation(val, training, found, classes)
    except ValueError as error:
        if val == root / "val":
            raise
        rank_zero_warn(f"{str(val)!r} is not used for validation. {error}")  # it may hold something else
        return training, None


def _validation(
    val: Path, training: ImageListing, found: dict[str, list[Path]], classes: list[str] | None
) -> ImageListing:
    held_out = _by_class(val, *list_folder(val), keeps_empty=False)
    if (NO_CLASS in held_out) != (NO_CLASS in found) or (classes is None and held_out.keys() - found.keys()):
        different = [name or "(no class)" for name in sorted(held_out.keys() ^ found.keys())]
        raise ValueError(
            f"root={str(val.parent)!r}: train and val have different classes: {different[:5]}. Rename the folders of "
            f"{val.name}/, or list all classes in classes=[...]."
        )
    return _labelled(val, held_out, classes or training.classes)


def _is_image(path: Path) -> bool:
    return path.suffix.lower() in EXTENSIONS


def _named(folders: list[Path], names: tuple[str, ...]) -> Path | None:
    """The folder with the first of these names, in any letter case."""
    matching = [folder for folder in folders if folder.name.lower() in names]
    return min(matching, key=lambda folder: (names.index(folder.name.lower()), not folder.name.islower()), default=None)


def _by_class(folder: Path, files: list[Path], children: list[Path], keeps_empty: bool) -> dict[str, list[Path]]:
    """The images of each class folder, or those of ``folder`` itself under ``NO_CLASS``."""
    below = {child: files_below(child) for child in children}
    images = {child: [*filter(_is_image, paths)] for child, paths in below.items()}
    loose, in_classes = [*filter(_is_image, files)], sum(map(len, images.values()))
    if not loose and not in_classes:
        raise ValueError(
            f"There are no images ({', '.join(EXTENSIONS)}) in {str(folder)!r}. They must be in train/<class>/ or "
            "<class>/ under root, or, without classes, all in one folder."
        )
    if len(loose) > in_classes > 0:
        raise ValueError(
            f"{str(folder)!r} has {len(loose)} images without a class, and {in_classes} in subfolders such as "
            f"{next(child.name for child in children if images[child])!r}. Move all of them into class folders, or "
            "move the subfolders away."
        )
    other_files = [path for paths in (files, *below.values()) for path in paths if not _is_image(path)]
    warn_of_skipped(other_files, folder, "file", f"images must end in {', '.join(EXTENSIONS)}")
    if not in_classes:
        return {NO_CLASS: loose}
    warn_of_skipped(loose, folder, "image", "they are in no class folder")
    empty = [child for child in children if not images[child]]
    warn_of_skipped(empty, folder, "folder", "no images" + ", but still numbered as a class" * keeps_empty)
    return {unicodedata.normalize("NFC", child.name): paths for child, paths in images.items() if paths or keeps_empty}


def _reject_splits_as_classes(root: Path, found: dict[str, list[Path]]) -> None:
    """Folders such as ``seg_train/<class>/`` are splits under another name."""
    for name, paths in found.items():
        if "train" in name.lower() and all(path.parent.parent != root for path in paths):
            raise ValueError(
                f"root={str(root)!r}: {name!r} has only subfolders, so it may be the training set and not a class. "
                "Rename it to train, or move the class folders into train/."
            )


def _labelled(folder: Path, found: dict[str, list[Path]], classes: list[str] | None) -> ImageListing:
    if classes is None or NO_CLASS in found:
        classes = [*found]
    labels = {name: label for label, name in enumerate(classes)}
    if unknown := [name for name, paths in found.items() if paths and name not in labels]:
        raise ValueError(f"{str(folder)!r} has the folders {unknown[:5]}. Add them to classes, or move them.")
    return ImageListing(folder, classes, [(str(path), labels[name]) for name, paths in found.items() for path in paths])
