"""Which files make up a checkpoint, and whether they are still what was written.

Beside ``last.ckpt`` there is ``last.federation-kqzmbtra/`` with the clients' files and ``manifest.json``, which has the
size and the SHA-256 of each of them and of ``last.ckpt`` itself. The manifest is written before ``last.ckpt`` appears.
By that hash a file finds its directory, whatever the two are called now.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

from lightning_fed._lightning import get_filesystem, rank_zero_warn
from lightning_fed.compat.storage import NewerFormatError, migrations_for, versioned
from lightning_fed.federation.checkpoints.durable_files import (
    TEMPORARY,
    Digest,
    StagedFile,
    UrlPath,
    delete,
    digest_of,
    known_digest,
    path_of,
    read_mapped,
)

KEY = "lightning_fed"  # of the federation header in the ordinary file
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
        disks: the number of disks that each have a part of the checkpoint, with the clients of their ranks.
        token: the same in all these parts.
    """

    ordinary: Digest
    files: dict[str, Digest]
    progress: tuple[int, int]
    depth: int = 0
    disks: int = 1
    token: str = ""

    def write(self, directory: Path) -> None:
        """Write it beside the files that it tells of, and its own hash behind it."""
        content = json.dumps(versioned({**vars(self)})).encode()
        StagedFile(content + b"\n" + hash_of(content) + b"\n", directory / MANIFEST).commit()

    @classmethod
    def read(cls, directory: Path, insists: bool = False) -> Manifest | None:
        """The manifest of a directory; None if there is none that can be read.

        Raises:
            OSError: if the disk does not give it now, and the caller insists: it would give the directory up.
            NewerFormatError: if a later release wrote it.
        """
        path = str(directory / MANIFEST)
        filesystem = get_filesystem(path)
        try:
            written, hash, _ = filesystem.cat_file(path, end=LONGEST).split(b"\n")
            if hash != hash_of(written):
                return None
            content: dict[str, Any] = json.loads(written)
            for migration in migrations_for(content, path):
                migration.manifest(content, lambda: stored_header(digest_from(content["ordinary"]), directory.parent))
            files = {name: digest_from(plain) for name, plain in content["files"].items()}
            (round, joint_index), depth = content["progress"], content["depth"]
            disks, token = content.get("disks", 1), str(content.get("token", ""))
            counts = (round, joint_index, depth, disks)
            if any(Path(name).name != name for name in files) or any(type(count) is not int for count in counts):
                return None
            return cls(digest_from(content["ordinary"]), files, (round, joint_index), depth, disks, token)
        except NewerFormatError:
            raise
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


def peek(path: Path) -> dict[str, Any]:
    """The content of an ordinary file as stored; empty if it is unreadable.

    Raises:
        NewerFormatError: if a later release wrote it.
    """
    try:
        content: object = read_mapped(path)
    except (FileNotFoundError, ValueError):
        return {}
    if not isinstance(content, dict):
        return {}
    migrations_for(content, path)
    return content


def stored_header(digest: Digest, folder: Path) -> dict[str, Any]:
    """The federation header of the file in a folder that has this digest; empty if there is none."""
    return next((peek(path).get(KEY, {}) for path in files_with(digest, folder)), {})


def has_manifest(directory: Path) -> bool:
    """Whether the file exists, readable or not."""
    return bool(get_filesystem(directory).exists(str(directory / MANIFEST)))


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
    return [] if now == digest else ["does not match its checksum"]


def entries(folder: Path) -> list[Path]:
    """What a folder holds."""
    if isinstance(folder, UrlPath):
        return [*remote_listing(folder)]
    filesystem = get_filesystem(folder)
    if not filesystem.isdir(str(folder)):
        return []
    return [folder / Path(name).name for name in sorted(filesystem.ls(str(folder), detail=False))]


def remote_listing(folder: Path) -> dict[Path, str]:
    """The entries of a remote folder and their types, from one request; a failed request is not an empty folder."""
    filesystem = get_filesystem(folder)
    filesystem.invalidate_cache(str(folder))  # of what other processes have changed
    try:
        found = filesystem.ls(str(folder), detail=True)
    except (FileNotFoundError, NotADirectoryError):
        return {}
    own_name = filesystem._strip_protocol(str(folder)).strip("/")  # a store may list a marker for the folder itself
    kinds = {folder / Path(each["name"]).name: each["type"] for each in found if each["name"].strip("/") != own_name}
    return dict(sorted(kinds.items()))


def entries_of_type(folder: Path, kind: Literal["file", "directory"]) -> list[Path]:
    """The files or the directories of a folder, including links to them."""
    filesystem = get_filesystem(folder)
    has_type = filesystem.isfile if kind == "file" else filesystem.isdir
    if not isinstance(folder, UrlPath):
        return [path for path in entries(folder) if has_type(str(path))]
    listed = remote_listing(folder).items()
    return [path for path, found in listed if found == kind or (found == "link" and has_type(str(path)))]


def files_in(folder: Path) -> list[Path]:
    """The files of a folder, and links to files."""
    return entries_of_type(folder, "file")


def directories_in(folder: Path) -> list[Path]:
    """The directories of a folder, and links to directories."""
    return entries_of_type(folder, "directory")


def directories_for(path: Path) -> list[Path]:
    """Clients' directories that were made for an ordinary file of this name."""
    return [place for place in directories_in(path.parent) if place.name.startswith(path.stem + DIRECTORY)]


def examine(path: Path) -> tuple[Path | None, list[str]]:
    """Find the clients' directory of an ordinary file, and what is wrong with the two.

    Returns:
        the directory whose manifest lists this file, or the one that torch has loaded and saved as this file, if there
        is one; and a few words for each damaged file.

    Raises:
        NewerFormatError: if a later release wrote the checkpoint.
    """
    digest, manifests = digest_of(path), {}
    for directory in directories_in(path.parent):
        with suppress(NewerFormatError):  # it may belong to another file
            manifests[directory] = manifest = Manifest.read(directory)
            if manifest and manifest.ordinary == digest:
                return directory, manifest.damage(directory)
    made_for_it = directories_for(path)
    if not (made_for_it or any(manifests.values())):
        return None, []
    from lightning_fed.federation.checkpoints.resaved_files import has_intact_records, is_resaved, pickled_strings

    known = [manifest for place in made_for_it if (manifest := manifests.get(place) or Manifest.read(place))]
    content = peek(path)  # a newer file is not damaged
    keys = content or pickled_strings(path)
    if "state_dict" in keys and KEY not in keys and has_intact_records(path):  # plain Lightning has replaced it
        return None, []
    if isinstance(header := content.get(KEY), dict):
        for directory, manifest in manifests.items():
            is_its_own = manifest and str(header.get("directory")).endswith(DIRECTORY + manifest.token)
            if manifest and is_its_own and is_resaved(path, header, manifest.ordinary.size):
                return directory, manifest.damage(directory)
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
    """Find the checkpoint with the most training progress among those whose files are all intact.

    Args:
        folder: the directory of a ModelCheckpoint.

    Returns:
        The path to pass as ``ckpt_path``, or None if the folder has no federated checkpoint. Damaged checkpoints are
        skipped with a warning if there is a complete one.

    Raises:
        ValueError: if a checkpoint has a newer format, or if there are checkpoints but none is known to be complete.
        OSError: if a manifest cannot be read.
    """
    place = path_of(folder)
    newest = find_newest_complete(place)
    listed = {default_file(directory) for directory, _ in manifests_below(place)}
    beside = [path for parent in sorted({place, *(path.parent for path in listed)}) for path in files_in(parent)]
    for path in (path for path in beside if path.suffix == ".ckpt" and path != newest):
        if newest is not None and path in listed:
            continue  # older, or already reported
        content, wrong = peek(path), damage(path)
        if newest is not None:
            if wrong:
                warn_of_skipping(path, wrong)
        elif wrong:
            raise ValueError(
                f"no checkpoint in {str(place)!r} is complete, and {path.name} is damaged ({'; '.join(wrong)}): "
                "restore it from a copy, or use another folder to start from the beginning."
            )
        elif KEY in content or "state_dict" not in content:
            raise ValueError(
                f"{str(path)!r} has no manifest, so it cannot be verified: either a CheckpointIO plugin wrote it, or "
                "its client directory is missing. Pass its path as ckpt_path, or use another folder to start from the "
                "beginning."
            )
        else:
            rank_zero_warn(f"{str(path)!r} has no federated state, so a fit cannot resume from it.")
    return newest


def find_newest_complete(place: Path) -> Path | None:
    """As :func:`newest_complete_checkpoint`, but None whenever no checkpoint is complete."""
    filesystem = get_filesystem(place)
    manifests = dict(manifests_below(place))
    by_progress = sorted(
        manifests,
        key=lambda path: (manifests[path].progress, filesystem.modified(str(path / MANIFEST))),
        reverse=True,
    )
    for directory in by_progress:
        if files := files_with(manifests[directory].ordinary, directory.parent):
            if not (wrong := manifests[directory].damage(directory)):
                return files[0]
            warn_of_skipping(files[0], wrong)
        elif filesystem.isfile(str(path := default_file(directory))):
            found, wrong = examine(path)
            if wrong:
                warn_of_skipping(path, wrong)
            elif found == directory:
                return path
    return None


def default_file(directory: Path) -> Path:
    """The ordinary file that a client directory is named after."""
    return directory.with_name(f"{directory.name.rpartition(DIRECTORY)[0]}.ckpt")


def warn_of_skipping(path: Path, wrong: list[str]) -> None:
    rank_zero_warn(f"Skipping the checkpoint {str(path)!r}: {'; '.join(wrong)}.")


def manifests_below(folder: Path, depth: int = 0) -> Iterator[tuple[Path, Manifest]]:
    """Yields the clients' directories of the run that saves in a folder; those of runs in folders below are not its."""
    for path in directories_in(folder):
        if manifest := Manifest.read(path, insists=DIRECTORY in path.name):
            if manifest.depth == depth:
                yield path, manifest
        elif DIRECTORY not in path.name and depth < DEEPEST:
            yield from manifests_below(path, depth + 1)


def manifests_in(folder: Path) -> Iterator[tuple[Path, Manifest]]:
    """Yields the clients' directories in a folder itself whose manifests this release can read."""
    for path in directories_in(folder):
        with suppress(NewerFormatError):
            if manifest := Manifest.read(path):
                yield path, manifest


def files_with(digest: Digest, folder: Path) -> list[Path]:
    """The files of a folder that have a digest: an ordinary file, and copies of it."""
    filesystem, size = get_filesystem(folder), digest.size
    written = [path for path in files_in(folder) if path.suffix != TEMPORARY]
    same_size = [path for path in written if filesystem.size(str(path)) == size]
    return [path for path in same_size if known_digest(path) == digest]


# ------------------------------------------------------------------------------------------------ what need not stay


def begin_change(directory: Path, replaced: Iterable[Path] = ()) -> None:
    """Mark a directory while its checkpoint is written or removed, so that :func:`tidy` knows it after a kill.

    Args:
        directory: of the clients.
        replaced: directories that are deleted when the checkpoint is complete.
    """
    StagedFile("\n".join(path.name for path in replaced).encode(), directory / UNFINISHED).commit()


def remove_unused(directories: Iterable[Path]) -> list[Path]:
    """Delete clients' directories that no file beside them needs, even a renamed or copied one; returns the others."""
    kept = []
    for directory in directories:
        manifest = Manifest.read(directory, insists=True)
        is_needed = (
            files_with(manifest.ordinary, directory.parent) if manifest else has_manifest(directory)
        )  # unreadable: keep
        if is_needed:
            kept.append(directory)
        else:
            delete(directory)
    return kept


def tidy(folder: Path) -> None:
    """Delete what was half written or half removed when a run was killed; of a folder that no other run uses.

    Raises:
        NewerFormatError: before anything is deleted, if a later release has saved there.
    """
    filesystem = get_filesystem(folder)
    for directory in directories_in(folder):
        Manifest.read(directory)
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
        # If the kill came when the checkpoint was complete; of other disks' parts that is not known.
        if (manifest := Manifest.read(directory)) and manifest.disks == 1:
            remove_unused(path for path in directories_in(folder) if path.name in replaced)
            delete(mark)
