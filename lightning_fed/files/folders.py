"""Listing folders without the files that operating systems and editors leave in them."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from pathlib import Path

from lightning_fed._lightning import rank_zero_warn

SYSTEM_NAMES = {
    "__macosx",
    "__pycache__",
    "$recycle.bin",
    "@eadir",
    "desktop.ini",
    "icon\r",
    "lost+found",
    "system volume information",
    "thumbs.db",
}


def is_hidden(name: str) -> bool:
    """Whether a file or folder is hidden, or belongs to the system or an editor."""
    return name.startswith((".", "~$")) or name.lower() in SYSTEM_NAMES


def list_folder(folder: Path) -> tuple[list[Path], list[Path]]:
    """The files and the subfolders of a folder, sorted by name, without hidden and system ones."""
    entries = sorted(os.scandir(folder), key=lambda entry: entry.name) if folder.is_dir() else []
    files: list[Path] = []
    folders: list[Path] = []
    for entry in entries:
        if not is_hidden(entry.name):
            (folders if entry.is_dir() else files).append(folder / entry.name)
    return files, folders


def files_below(folder: Path) -> list[Path]:
    """The files of a folder and of all folders in it, sorted by folder and then by name."""

    def walk(parent: Path, above: tuple[Path, ...]) -> Iterator[tuple[str, list[Path]]]:
        if (real := parent.resolve()) not in above:  # a link may lead back up
            files, folders = list_folder(parent)
            yield str(parent), files
            for child in folders:
                yield from walk(child, (*above, real))

    return [file for _, files in sorted(walk(folder, ())) for file in files]


def warn_of_skipped(skipped: Sequence[Path], folder: Path, kind: str, reason: str) -> None:
    """Say how many files or folders are not read, with examples."""
    if skipped:
        examples = ", ".join(repr(str(path.relative_to(folder))) for path in skipped[:3])
        count = f"{len(skipped)} {kind}{'s' if len(skipped) > 1 else ''}"
        rank_zero_warn(f"Skipped {count} in {str(folder)!r} ({examples}{', ...' * (len(skipped) > 3)}): {reason}.")
