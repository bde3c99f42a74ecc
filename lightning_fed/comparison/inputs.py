"""Fingerprints of the files that a run's config names, to detect when they change."""

from __future__ import annotations

import hashlib
import os
import re
import sys
import sysconfig
from collections.abc import Iterator
from functools import lru_cache
from pathlib import Path
from types import ModuleType
from typing import Any, Literal

from lightning_fed.compat.storage.records import read_record, write_record
from lightning_fed.files.table_paths import matching_paths

INPUTS = "inputs.json"
# Larger inputs are compared by size and modification time instead of content.
MAX_HASHED_BYTES = 256 << 20
# An argument with one of these words in its name is an output.
OUTPUT_WORDS = {"out", "output", "save", "log", "logs", "cache", "dirpath"}
INSTALLED = re.compile("(site|dist)-packages")


def record_inputs(folder: Path, *, with_code: bool = False) -> None:
    """Store the fingerprints of a run's inputs, if its folder has a config, and of this process's Python files."""
    if folder.joinpath("config.yaml").is_file():
        paths = input_paths(read_record(folder / "config.yaml"), folder)
        kinds = {"files": paths, "code": imported_files() if with_code else ()}
        write_record(folder / INPUTS, {kind: {str(path): fingerprint(path) for path in kinds[kind]} for kind in kinds})


def imported_files() -> Iterator[Path]:
    """The Python files that this process has imported, except installed packages and the standard library."""
    library = sysconfig.get_path("stdlib")
    for module in [*sys.modules.values()]:
        file = vars(module).get("__file__") if isinstance(module, ModuleType) else None
        if isinstance(file, str) and not (file.startswith(library) or INSTALLED.search(file)) and os.path.isfile(file):
            yield Path(file).absolute()


def changed_inputs(folder: Path, kind: Literal["files", "code"] = "files") -> list[str]:
    """The inputs that have changed since the run in a folder began."""
    stored = read_record(folder / INPUTS).get(kind, {}) if folder.joinpath(INPUTS).exists() else {}
    return [path for path in stored if matching_paths(Path(path)) and fingerprint(Path(path)) != stored[path]]


def input_paths(config: dict[str, Any], folder: Path) -> Iterator[Path]:
    """Existing files and folders that a config names, except those that hold the run's own output."""
    trainer, output = config.get("trainer") or {}, folder.resolve()
    data = config.get("data") or {}
    is_download = data.get("class_path") == "lightning_fed.data.VisionDataModule"  # other datasets share its root
    data = {**data.get("init_args", {}), "root": None} if is_download else data
    parts = [config.get("model"), data, config.get("ckpt_path")]
    of_data = {text for text in strings_in(data) if text.strip("*?/")}  # bare wildcards select columns or the like

    def is_input(path: Path) -> bool:
        place = path.resolve()
        is_output = output.is_relative_to(place) or place.is_relative_to(output)
        return not is_output and (os.path.isfile(path) or os.path.isdir(path))

    for text in dict.fromkeys(strings_in([*parts, trainer.get("strategy"), trainer.get("callbacks")])):
        path = Path(os.path.expanduser(text))
        found = matching_paths(path) if text and (text in of_data or os.path.exists(path)) else []
        if found and all(map(is_input, found)):
            yield path
            # A folder's fingerprint does not follow links to other folders, but the readers do.
            below = (entry for each in found for entry in each.rglob("[!.]*"))
            yield from (entry for entry in below if entry.is_symlink() and os.path.isdir(entry) and is_input(entry))


def strings_in(setting: Any) -> Iterator[str]:
    if isinstance(setting, str):
        yield setting
    elif isinstance(setting, list):
        for value in setting:
            yield from strings_in(value)
    elif isinstance(setting, dict):
        yield from strings_in([value for key, value in setting.items() if OUTPUT_WORDS.isdisjoint(str(key).split("_"))])


def fingerprint(path: Path) -> str:
    """A hash of a file, or of the visible files of a folder or pattern and their names."""
    found = (file for each in matching_paths(path) for file in ([each] if each.is_file() else visible_files(each)))
    files = {file: file.stat() for file in found}
    is_small = sum(stat.st_size for stat in files.values()) <= MAX_HASHED_BYTES
    digest = hashlib.sha256()
    for file, stat in files.items():
        state = stat.st_size, stat.st_mtime_ns
        content = content_hash(file.absolute(), *state, stat.st_ctime_ns) if is_small else state
        digest.update(ascii(((file.relative_to(path) if path.exists() else file).as_posix(), content)).encode())
    return digest.hexdigest()


def visible_files(folder: Path) -> Iterator[Path]:
    for path in sorted(folder.rglob("[!.]*")):
        is_hidden = any(part.startswith((".", "__")) for part in path.relative_to(folder).parts)
        if not is_hidden and path.is_file() and os.access(path, os.R_OK):
            yield path


@lru_cache(maxsize=100_000)
def content_hash(file: Path, *state: int) -> str:
    """Cached while the file's size and times stay the same, because all runs of a comparison share their inputs."""
    return hashlib.sha256(file.read_bytes()).hexdigest()
