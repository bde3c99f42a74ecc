"""Files that are whole or absent, whatever moment a crash chooses, and that show it if they were changed later."""

from __future__ import annotations

import hashlib
import io
import os
import re
from collections.abc import Callable
from contextlib import nullcontext, suppress
from pathlib import Path, PosixPath
from typing import IO, Any, NamedTuple

import torch
from fsspec.implementations.local import LocalFileSystem  # type: ignore[import-untyped]

from lightning_fed._lightning import TorchCheckpointIO, get_filesystem
from lightning_fed.federation.checkpoints.plain_values import loads_weights_only, plain_values

CHUNK_BYTES = 2**18  # hashed while they are in the processor's cache
TEMPORARY = ".writing"


class Digest(NamedTuple):
    """What tells a file's content from any other."""

    size: int
    sha256: str


class DurableCheckpointIO(TorchCheckpointIO):
    """``torch.save`` under a temporary name, ``fsync``, then a rename: a crash leaves the old file or the new one.

    On S3 an upload is atomic by itself. On other remote file systems a file is uploaded under a temporary name and
    moved; the manifest detects a move that was cut short.
    """

    def save_checkpoint(self, checkpoint: dict[str, Any], path: str | Path, storage_options: Any = None) -> None:
        """Write a file.

        Raises:
            OSError: if it cannot be written. What was there before is unchanged.
        """
        self.check_options(storage_options)
        StagedFile(checkpoint, path).commit()

    def check_options(self, storage_options: Any) -> None:
        """Refuse what would be ignored.

        Raises:
            TypeError: naming it.
        """
        if storage_options is not None:
            raise TypeError(
                f"storage_options={storage_options!r} is not supported by {type(self).__name__}. Remove it, or give "
                "the Trainer a CheckpointIO plugin that supports it."
            )

    def load_checkpoint(self, path: str | Path, map_location: Any = "cpu", weights_only: bool | None = None) -> Any:
        """Read a file of plain values; other objects are unpickled only if the user has opted in.

        Raises:
            ValueError: if it holds other objects, naming one, and the way out.
        """
        weights_only = loads_weights_only(weights_only)
        with plain_values(path) if weights_only else nullcontext():
            return super().load_checkpoint(os.fspath(path), map_location, weights_only=weights_only)  # a URL is a text

    def remove_checkpoint(self, path: str | Path) -> None:
        """Delete a file."""
        if get_filesystem(path).exists(str(path)):
            delete(path_of(path))
        _known.pop(str(path), None)
        _written.pop(str(path), None)


class UrlPath(PosixPath):
    """A place that is not on a local disk, such as ``s3://bucket/run``: as text it keeps both slashes."""

    def __str__(self) -> str:
        return super().__str__().replace(":/", "://", 1)  # pathlib also asks the parents above the bucket


def path_of(place: str | Path) -> Path:
    """A path that names the same place as a text that may be a URL."""
    text = re.sub("^(file|local):/+", "/", str(place))  # Lightning may have taken a slash away
    return UrlPath(text) if "://" in text else Path(os.path.expanduser(text))


def is_on_s3(path: str | Path) -> bool:
    """Whether uploads to this place are atomic, and its folders are only prefixes of names."""
    return str(path).startswith(("s3://", "s3a://"))


def followed(path: Path) -> Path:
    """Where a link points, such as ``last.ckpt``, beside which the clients' directory is."""
    return path.resolve() if path.is_symlink() else path


def read_mapped(path: Path, *, weights_only: bool = True) -> dict[str, Any]:
    """A file of plain values. On a local disk its tensors stay there, and only the parts that are used are read.

    Raises:
        ValueError: if it holds other objects, or is damaged.
    """
    if isinstance(path, UrlPath) or not weights_only:
        return DurableCheckpointIO().load_checkpoint(path, "cpu", weights_only=weights_only)
    with plain_values(path):
        return torch.load(path, map_location="cpu", weights_only=True, mmap=True)


class StagedFile:
    """A file that is written under a temporary name beside its own, and does not appear yet.

    For S3 it is kept in memory instead, as Lightning does, and committed by one upload.

    Args:
        content: for ``torch.save``, or bytes that are taken as they are.
        path: where it is going to appear.

    Attributes:
        digest: of its bytes.

    Raises:
        OSError: if it cannot be written; nothing is left of it.
    """

    def __init__(self, content: Any, path: str | Path) -> None:
        self.path = path_of(path)
        self.temporary = self.path.with_name(self.path.name + TEMPORARY)
        self.filesystem = get_filesystem(path)
        self.is_local = isinstance(self.filesystem, LocalFileSystem)
        self.buffer = io.BytesIO() if is_on_s3(path) else None
        if self.buffer is not None:
            self.digest = write(content, self.buffer)
            return
        self.filesystem.makedirs(str(self.path.parent), exist_ok=True)
        try:
            with self.filesystem.open(str(self.temporary), "wb") as file:
                self.digest = write(content, file)
                if self.is_local:
                    file.flush()
                    os.fsync(file.fileno())
        except BaseException:
            self.discard()
            raise

    def commit(self) -> None:
        """Let it appear, instead of what was there."""
        if self.is_local:
            os.replace(self.temporary, self.path)
            directory = os.open(self.path.parent, os.O_RDONLY)
            try:
                os.fsync(directory)
            finally:
                os.close(directory)
        else:
            try:
                self._publish()
            except Exception:  # the file may be there: only the reply was lost, or a move failed after its copy
                if digest_of(self.path) != self.digest:
                    raise

    def _publish(self) -> None:
        source, target = str(self.temporary), str(self.path)
        if (buffer := self.buffer) is not None:
            with_bucket(self.path, lambda: self.filesystem.pipe_file(target, buffer.getvalue()))
        elif {*"*?["} & {*source}:  # which `mv` would take for a pattern
            self.filesystem.copy([source], [target])
            self.filesystem.rm_file(source)
        else:
            self.filesystem.mv(source, target)

    def discard(self) -> None:
        """Drop it, if the disk lets us."""
        if self.buffer is None:
            with suppress(Exception):
                self.filesystem.rm_file(str(self.temporary))


def write_new(content: Any, path: Path) -> Digest:
    """Write a file that replaces none, and that nobody reads until a manifest lists it; on S3 as a stream."""
    if not is_on_s3(path):
        staged = StagedFile(content, path)
        staged.commit()
        return staged.digest

    def upload() -> Digest:
        with get_filesystem(path).open(str(path), "wb") as file:
            return write(content, file)

    return with_bucket(path, upload)


def with_bucket[Result](path: Path, upload: Callable[[], Result]) -> Result:
    """Upload, and create the bucket if it turns out to be missing; checking first would cost a request per file."""
    try:
        return upload()
    except FileNotFoundError:
        get_filesystem(path).makedirs(str(path.parent), exist_ok=True)
        return upload()


def delete(place: Path) -> None:
    """Delete a file, or a directory with all that it holds; no character of its name is taken for a pattern."""
    filesystem = get_filesystem(place)
    if isinstance(filesystem, LocalFileSystem):
        filesystem.rm(str(place), recursive=True)
        return
    is_directory = not is_on_s3(place) and filesystem.isdir(str(place))
    for file in filesystem.find(str(place)):
        filesystem.rm_file(file)
    if is_directory:
        with suppress(Exception):  # an object store has none
            filesystem.rmdir(str(place))


def move(source: Path, target: Path) -> None:
    """Move a file or a flat directory; no character of its name is treated as a pattern."""
    filesystem = get_filesystem(source)
    filesystem.makedirs(str(target.parent), exist_ok=True)
    if isinstance(filesystem, LocalFileSystem):
        source.rename(target)
        return
    files, is_directory = filesystem.find(str(source)), filesystem.isdir(str(source))
    filesystem.copy(files, [str(target / Path(file).name if is_directory else target) for file in files])
    delete(source)


def duplicate(source: Path, target: Path) -> None:
    """Give a file a second name: a hard link where the disk has them, else a copy."""
    if not isinstance(source, UrlPath):
        with suppress(OSError):
            os.link(source, target)
            return
    get_filesystem(source).copy([str(source)], [str(target)])


class HashingWriter:
    """Counts and hashes what goes through to a file."""

    def __init__(self, file: IO[bytes]) -> None:
        self.file, self.size, self.hash = file, 0, hashlib.sha256()

    def write(self, part: Any) -> int:
        written = memoryview(part).nbytes
        self.hash.update(part)
        self.size += written
        self.file.write(part)
        return written

    def flush(self) -> None:
        self.file.flush()


def write(content: Any, file: IO[bytes]) -> Digest:
    """Write bytes, or anything else as ``torch.save`` does."""
    writer = HashingWriter(file)
    if isinstance(content, bytes):
        writer.write(content)
    else:
        try:
            torch.save(content, writer)  # type: ignore[arg-type]
        except RuntimeError as error:
            # torch ends its archive also after a write that has failed, and what it then says hides why.
            if isinstance(error.__context__, OSError):
                raise error.__context__ from None
            raise
    return Digest(writer.size, writer.hash.hexdigest())


def digest_of(path: str | Path) -> Digest | None:
    """What a file holds now; None if it is absent.

    Raises:
        OSError: if the disk does not give it.
    """
    filesystem, size, hash = get_filesystem(path), 0, hashlib.sha256()
    if not filesystem.isfile(str(path)):
        return None
    with filesystem.open(str(path), "rb") as file:
        while part := file.read(CHUNK_BYTES):
            hash.update(part)
            size += len(part)
    return Digest(size, hash.hexdigest())


# By path: what a file was like when it was hashed, and its digest.
_known: dict[str, tuple[str, Digest | None]] = {}
# By path: the size and time of the files that this process has written.
_written: dict[str, str] = {}


def stamp_of(path: Path) -> str:
    """Changes when a file does. On S3 it is the ETag, the same in a cached listing as in the object's own metadata."""
    filesystem = get_filesystem(path)
    if is_on_s3(path) and (info := filesystem.info(str(path))).get("ETag"):
        return f"{info['size']} {info['ETag']}"
    return str(filesystem.ukey(str(path)))


def remember(path: Path, digest: Digest) -> None:
    """Tell :func:`known_digest` what was just written."""
    _written[str(path)] = stamp_of(path)
    _known[str(path)] = _written[str(path)], digest


def was_written_here(path: Path) -> bool:
    """Whether this process wrote the file, and its size and time have not changed since."""
    return _written.get(str(path)) == stamp_of(path)


def known_digest(path: Path) -> Digest | None:
    """As :func:`digest_of`, but a file that has kept its size and time is not read again."""
    now = stamp_of(path)
    if str(path) not in _known or _known[str(path)][0] != now:
        _known[str(path)] = now, digest_of(path)
    return _known[str(path)][1]
