"""Which files make up a checkpoint, and whether they are still what was written.

Beside ``last.ckpt`` there is ``last.federation-kqzmbtra/`` with the clients' files and ``manifest.json``, which has the
size and the SHA-256 of each of them and of ``last.ckpt`` itself. The manifest is written before ``last.ckpt`` appears.
By that hash a file finds its directory, whatever the two are called now.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from lightning.fabric.utilities.cloud_io import get_filesystem
from lightning.pytorch.utilities.rank_zero import rank_zero_warn

from lightning_fed.federation.checkpoints.durable_files import (
    TEMPORARY,
    Digest,
    StagedFile,
    delete,
    digest_of,
    known_digest,
    path_of,
)

MANIFEST = "manifest.json"
LONGEST = 2**26  # bytes of a manifest that are read; a file of a rank takes about a hundred
DIRECTORY = ".federation-"
DEEPEST = 3  # folders that slashes in a file's name may make
# In a directory whose checkpoint is being written or removed; it names the directories that then go.
UNFINISHED = "unfinished"


@dataclass
class Manifest:
    """What a checkpoint was when it was written.

    Attributes:
        ordinary: digest of the ordinary file.
        files: those of the files in the directory, by name.
        progress: the round and its joint step in which it was written.
        depth: folders between the one in which the run saves and the ordinary file, where a slash in the name of a
            metric (``filename="{val/loss:.3f}"``) has made some.
    """

    ordinary: Digest
    files: dict[str, Digest]
    progress: tuple[int, int]
    depth: int = 0

    def write(self, directory: Path) -> None:
        """Write it beside the files that it tells of, and its own hash behind it."""
        content = json.dumps(vars(self)).encode()
        StagedFile(content + b"\n" + hash_of(content) + b"\n", directory / MANIFEST).commit()

    @classmethod
    def read(cls, directory: Path, insists: bool = False) -> Manifest | None:
        """The manifest of a directory; None if there is none that can be read.

        Raises:
            OSError: if the disk does not give it now, and the caller insists: it would give the directory up.
        """
        path = str(directory / MANIFEST)
        filesystem = get_filesystem(path)
        try:
            written, hash, _ = filesystem.cat_file(path, end=LONGEST).split(b"\n")
            if hash != hash_of(written):
                return None
            content: dict[str, Any] = json.loads(written)
            files = {name: digest_from(plain) for name, plain in content["files"].items()}
            (round, joint_index), depth = content["progress"], content["depth"]
            counts = (round, joint_index, depth)
            if any(Path(name).name != name for name in files) or any(type(count) is not int for count in counts):
                return None
            return cls(digest_from(content["ordinary"]), files, (round, joint_index), depth)
        except (AttributeError, FileNotFoundError, KeyError, RecursionError, TypeError, ValueError):
            return None
        except OSError:
            if insists:
                raise
            return None

    def damage(self, directory: Path) -> list[str]:
        """What is wrong with the directory's files, a few words each."""
        # Others are never read, and file managers leave some: .DS_Store, ._algorithm.pt, Thumbs.db.
        found = {path.name for path in entries(directory) if path.match("[!.]*.pt")}
        wrong = [f"{directory.name}/{name} is not in its manifest" for name in sorted(found - self.files.keys())]
        for name, digest in self.files.items():
            wrong += [f"{directory.name}/{name} {words}" for words in difference(directory / name, digest)]
        return wrong


def digest_from(plain: Any) -> Digest:
    """A digest from the list that JSON makes of it.

    Raises:
        TypeError: if it is something else.
    """
    digest = Digest(*plain)
    if type(digest.size) is not int or type(digest.sha256) is not str:
        raise TypeError(f"{plain!r} is no digest")
    return digest


def hash_of(content: bytes) -> bytes:
    """As a manifest ends with it."""
    return hashlib.sha256(content).hexdigest().encode()


def difference(path: Path, digest: Digest) -> list[str]:
    """In which way a file is not what it was, if it is not."""
    try:
        now = digest_of(path)
    except OSError as error:
        return [f"cannot be read ({error})"]
    if now is None:
        return ["is missing"]
    if now.size != digest.size:
        return [f"has {now.size:,} bytes instead of {digest.size:,}"]
    return [] if now == digest else ["has other bytes than were written"]


def entries(folder: Path) -> list[Path]:
    """What a folder holds."""
    filesystem = get_filesystem(folder)
    filesystem.invalidate_cache(str(folder))  # of what other processes have changed
    if not filesystem.isdir(str(folder)):
        return []
    return [folder / Path(name).name for name in sorted(filesystem.ls(str(folder), detail=False))]


def files_in(folder: Path) -> list[Path]:
    """The files among them, and links to files."""
    return [path for path in entries(folder) if get_filesystem(path).isfile(str(path))]


def directories_in(folder: Path) -> list[Path]:
    """The directories among them, and links to directories."""
    return [path for path in entries(folder) if get_filesystem(path).isdir(str(path))]


def directories_for(path: Path) -> list[Path]:
    """Clients' directories that were made for an ordinary file of this name."""
    return [place for place in directories_in(path.parent) if place.name.startswith(path.stem + DIRECTORY)]


def examine(path: Path) -> tuple[Path | None, list[str]]:
    """Find the clients' directory of an ordinary file, and what is wrong with the two.

    Returns:
        the directory whose manifest tells of this very file, if there is one, and a few words for each damaged file.
    """
    digest, manifests = digest_of(path), {}
    for directory in directories_in(path.parent):
        if manifest := Manifest.read(directory):
            if manifest.ordinary == digest:
                return directory, manifest.damage(directory)
            manifests[directory] = manifest
    made_for_it = directories_for(path)
    known = [manifests[directory] for directory in made_for_it if directory in manifests]
    if made_for_it and not known:
        return None, [f"{made_for_it[0].name}/{MANIFEST} is missing or damaged"]
    return None, [f"{path.name} {words}" for manifest in known[-1:] for words in difference(path, manifest.ordinary)]


def damage(path: Path) -> list[str]:
    """What is wrong with a checkpoint, a few words for each file; nothing, if it has no clients' directory.

    Args:
        path: of the ordinary file.
    """
    return examine(path)[1]


def newest_complete_checkpoint(folder: str | Path) -> Path | None:
    """The checkpoint of a folder that is farthest in training, of those that have all their files as they were written.

    Args:
        folder: where a ModelCheckpoint has saved.

    Returns:
        what to pass as ``ckpt_path``; None if no federation's checkpoint in the folder is complete, with a warning if
        there are damaged ones.

    Raises:
        OSError: if the disk does not give a manifest.
    """
    place = path_of(folder)
    filesystem = get_filesystem(place)
    manifests = dict(manifests_below(place))
    by_progress = sorted(
        manifests,
        key=lambda path: (manifests[path].progress, filesystem.modified(str(path / MANIFEST))),
        reverse=True,
    )
    for directory in by_progress:
        if files := files_of(manifests[directory], directory.parent):
            if not (wrong := manifests[directory].damage(directory)):
                return files[0]
            rank_zero_warn(f"the checkpoint {str(files[0])!r} is passed over: {'; '.join(wrong)}.")
    found = [path.name for path in files_in(place) if path.suffix == ".ckpt"]
    if found and any(DIRECTORY in path.name for path in directories_in(place)):
        rank_zero_warn(
            f"no checkpoint in {str(place)!r} is complete, and a fit without one begins anew: to hear what is wrong "
            f"with {found[0]}, pass its path as ckpt_path."
        )
    elif found:
        rank_zero_warn(
            f"{str(place)!r} has checkpoints without a manifest, as plugins write them ({found[0]}), and nobody "
            "can tell whether they are complete: to go on from one, pass its path as ckpt_path."
        )
    return None


def manifests_below(folder: Path, depth: int = 0) -> Iterator[tuple[Path, Manifest]]:
    """Yields the clients' directories of the run that saves in a folder; those of runs in folders below are not its."""
    for path in directories_in(folder):
        if manifest := Manifest.read(path, insists=DIRECTORY in path.name):
            if manifest.depth == depth:
                yield path, manifest
        elif DIRECTORY not in path.name and depth < DEEPEST:
            yield from manifests_below(path, depth + 1)


def files_of(manifest: Manifest, folder: Path) -> list[Path]:
    """The ordinary files of a folder that a manifest tells of: one, and copies of it."""
    filesystem, (size, _) = get_filesystem(folder), manifest.ordinary
    written = [path for path in files_in(folder) if path.suffix != TEMPORARY]
    same_size = [path for path in written if filesystem.size(str(path)) == size]
    return [path for path in same_size if known_digest(path) == manifest.ordinary]


# ------------------------------------------------------------------------------------------------ what need not stay


def begin_change(directory: Path, replaced: Iterable[Path] = ()) -> None:
    """Mark a directory while its checkpoint is written or removed, so that :func:`tidy` knows it after a kill.

    Args:
        directory: of the clients.
        replaced: directories that are deleted when the checkpoint is complete.
    """
    StagedFile("\n".join(path.name for path in replaced).encode(), directory / UNFINISHED).commit()


def remove_unused(directories: Iterable[Path]) -> None:
    """Delete clients' directories that no ordinary file beside them needs, also none that was renamed or copied."""
    for directory in directories:
        manifest = Manifest.read(directory, insists=True)
        if manifest is None or not files_of(manifest, directory.parent):
            delete(directory)


def tidy(folder: Path) -> None:
    """Delete what was half written or half removed when a run was killed; of a folder that no other run uses."""
    filesystem = get_filesystem(folder)
    for path in files_in(folder):
        meant = path.with_suffix("")
        if path.suffix == TEMPORARY and (meant.suffix == ".ckpt" or directories_for(meant)):
            delete(path)
    for directory in directories_in(folder):
        mark = directory / UNFINISHED
        if DIRECTORY not in directory.name or not filesystem.exists(str(mark)):
            continue
        replaced = filesystem.cat_file(str(mark)).decode().splitlines()
        remove_unused([directory])
        if filesystem.exists(str(directory)):  # the kill came when the checkpoint was complete
            remove_unused(path for path in directories_in(folder) if path.name in replaced)
            delete(mark)
