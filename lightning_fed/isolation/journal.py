"""Backs up the files that a forked process changes, so that its parent can restore them."""

from __future__ import annotations

import filecmp
import hashlib
import os
import shutil
import threading
from contextlib import suppress
from pathlib import Path
from typing import Any

WRITE_FLAGS = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC
# Audit events that change paths: the position of each path among the arguments, and that of its `dir_fd`.
CHANGES: dict[str, list[tuple[int, int | None]]] = {
    "os.link": [(1, 3)],
    "os.mkdir": [(0, 2)],
    "os.remove": [(0, 1)],
    "os.rename": [(0, 2), (1, 3)],
    "os.rmdir": [(0, 1)],
    "os.symlink": [(1, 2)],
    "os.truncate": [(0, None)],
    "sqlite3.connect": [(0, None)],
}


class Journal:
    """An undo log on disk, which survives a killed process and also serves that process's loader workers.

    Args:
        folder: empty, inside a temporary directory that is not recorded. Each changed path gets a subfolder.

    Attributes:
        written: the paths that this process has changed.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder.resolve()
        self._busy: set[int] = set()  # threads whose file operations are the journal's own
        self.written: set[str] = set()

    def audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        """A hook for ``sys.addaudithook``, which Python calls before each file operation."""
        if (event != "open" and event not in CHANGES) or threading.get_ident() in self._busy:
            return
        if event == "open":
            path, _, flags = arguments
            if isinstance(path, int):
                return
            if flags & WRITE_FLAGS and not os.path.isdir(path):
                self.back_up(os.path.realpath(os.fsdecode(path)))
            return
        paths = [
            absolute(arguments[position], None if dir_fd is None else arguments[dir_fd])
            for position, dir_fd in CHANGES[event]
            if not isinstance(arguments[position], int)
        ]
        if event == "os.rename" and os.path.isdir(paths[0]):
            inner = [entry.relative_to(paths[0]) for entry in Path(paths[0]).rglob("*")]
            paths += [os.path.join(root, entry) for root in paths for entry in inner]
        if event != "os.mkdir" or not os.path.lexists(paths[0]):
            for path in paths:
                self.back_up(path)

    def back_up(self, path: str) -> None:
        """Record the current state of an absolute path, unless an earlier one is recorded."""
        is_special = os.path.exists(path) and not (os.path.isfile(path) or os.path.isdir(path))
        if is_special or path in self.written or path.startswith((f"{self._folder.parent}/", "/proc/")):
            return
        entry = self._folder / hashlib.sha256(os.fsencode(path)).hexdigest()
        self._busy.add(threading.get_ident())
        try:
            with suppress(FileExistsError):  # a worker was first
                entry.mkdir()
                if os.path.isdir(path) and not os.path.islink(path):
                    (entry / "backup").mkdir()
                    shutil.copymode(path, entry / "backup")
                elif os.path.lexists(path):
                    shutil.copy2(path, entry / "backup", follow_symlinks=False)
                (entry / "path").symlink_to(path)  # atomic and last, so an incomplete backup is never restored
            self.written.add(path)
        finally:
            self._busy.discard(threading.get_ident())

    def roll_back(self) -> None:
        """Restore all recorded paths, after the processes that changed them have ended."""
        complete = [entry for entry in self._folder.iterdir() if (entry / "path").is_symlink()]
        backups = sorted((Path(os.readlink(entry / "path")), entry / "backup") for entry in complete)
        for path, backup in reversed(backups):
            if os.path.islink(path) or (os.path.isfile(path) and (backup.is_symlink() or not backup.is_file())):
                path.unlink()
            elif os.path.isdir(path) and not backup.is_dir():
                with suppress(OSError):  # it keeps files that somebody else has put there
                    path.rmdir()
        for path, backup in backups:
            if backup.is_dir() and not backup.is_symlink():
                path.mkdir(backup.stat().st_mode, exist_ok=True)
            elif os.path.lexists(backup) and not is_protected(path, backup):
                shutil.copy2(backup, path, follow_symlinks=False)  # in place: the fit may have the file open


def absolute(path: Any, dir_fd: int | None) -> str:
    """The path with its directory resolved; a link at its end is what gets renamed or removed."""
    start = "" if dir_fd is None or dir_fd < 0 else f"/proc/self/fd/{dir_fd}"
    folder, name = os.path.split(os.path.join(start, os.fsdecode(path)).rstrip("/"))
    return os.path.join(os.path.realpath(folder), name)


def is_protected(path: Path, backup: Path) -> bool:
    """Whether the process could only try to change a read-only file."""
    return path.is_file() and not os.access(path, os.W_OK) and filecmp.cmp(path, backup, shallow=False)
