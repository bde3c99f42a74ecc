"""The folders into which a run saves: no other run uses them meanwhile, so what a killed one has left can go."""

from __future__ import annotations

import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from filelock import FileLock, Timeout
from fsspec.implementations.local import LocalFileSystem  # type: ignore[import-untyped]

from lightning_fed._lightning import ModelCheckpoint, Trainer, get_filesystem
from lightning_fed.compat.storage import NewerFormatError
from lightning_fed.federation.checkpoints.durable_files import path_of
from lightning_fed.federation.checkpoints.manifest import tidy

LOCK = ".in-use"
# A run that was killed may leave data loader workers, which hold its lock until they have noticed.
SECONDS_TO_WAIT = 15.0


class OwnFolders:
    """Folders on local disks that this process has for itself; elsewhere nobody can be kept out.

    Attributes:
        is_writer: by folder, whether this rank saves there for its disk. Another rank only notes a folder, for
            :meth:`take_over`.
    """

    def __init__(self) -> None:
        self._locks: dict[str, FileLock] = {}
        self._claimed: list[Path] = []
        self.is_writer: dict[Path, bool] = {}

    def claim(self, folders: Iterable[str | Path]) -> str:
        """Take folders until :meth:`release`, and delete what was half written there when a run was killed.

        Returns:
            what is wrong with the first that cannot be had; empty if nothing is.
        """
        self._claimed = [path_of(folder) for folder in folders]
        for folder in (folder for folder in self._unlocked() if self.is_writer.get(Path(folder), True)):
            try:
                Path(folder).mkdir(parents=True, exist_ok=True)
            except OSError as error:
                return f"no checkpoints can be saved in {folder!r} ({error})"
            if not os.access(folder, os.W_OK):
                return f"no checkpoints can be saved in {folder!r} (no write permission)"
            with suppress(OSError):  # some disks know no locks
                try:
                    self._lock(folder, SECONDS_TO_WAIT)
                except Timeout:
                    return f"another run saves its checkpoints in {folder!r}"
                try:
                    tidy(Path(folder))
                except NewerFormatError as error:
                    return f"{error} This run cannot save in {folder!r}"
        return ""

    def take_over(self) -> None:
        """Keep other runs out in the place of a dead leader; one that lives does so itself."""
        for folder in self._unlocked():
            with suppress(OSError):
                self._lock(folder, 0.0)

    def _unlocked(self) -> list[str]:
        folders = {*map(str, self._claimed)} - self._locks.keys()
        return [folder for folder in folders if isinstance(get_filesystem(folder), LocalFileSystem)]

    def _lock(self, folder: str, seconds: float) -> None:
        lock = FileLock(Path(folder) / LOCK)
        lock.acquire(timeout=seconds)
        self._locks[folder] = lock

    def depth_of(self, path: Path) -> int:
        """How many folders are between the nearest of these and a file; 0 for a file elsewhere."""
        above = [folder for folder in self._claimed if path.parent.is_relative_to(folder)]
        return min((len(path.parent.relative_to(folder).parts) for folder in above), default=0)

    def release(self) -> None:
        """Leave them to others."""
        while self._locks:
            _, lock = self._locks.popitem()
            Path(lock.lock_file).unlink(missing_ok=True)
            lock.release()


def is_in_use(folder: Path) -> bool:
    """Whether a running process has claimed a local folder."""
    try:
        if (folder / LOCK).exists():
            with FileLock(folder / LOCK, timeout=0):
                pass
    except OSError as error:
        return isinstance(error, Timeout)
    return False


def saves(callback: ModelCheckpoint) -> bool:
    return bool(callback.save_top_k or callback.save_last)


def saving_callbacks(trainer: Trainer) -> list[ModelCheckpoint]:
    """The ``ModelCheckpoint`` callbacks, in the order in which all ranks have them."""
    return [callback for callback in trainer.checkpoint_callbacks if isinstance(callback, ModelCheckpoint)]
