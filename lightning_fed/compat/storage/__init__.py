"""Format versions of stored files, and the chain of migrations that reads earlier ones.

Files are migrated in memory and never rewritten. To change what is stored, subclass :class:`Migration`, override the
methods for the files that change, and append it to ``MIGRATIONS``; that also increments ``FORMAT``.

This package imports nothing from the rest of the library: a migration must not change when the engine does.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from lightning_fed.compat.storage.format_1 import FromFormat1
from lightning_fed.compat.storage.format_2 import FromFormat2
from lightning_fed.compat.storage.format_3 import FromFormat3
from lightning_fed.compat.storage.migration import Migration, StoredFederation

MIGRATIONS: tuple[Migration, ...] = (FromFormat1(), FromFormat2(), FromFormat3())
FORMAT = len(MIGRATIONS) + 1
FORMAT_KEY = "lightning_fed_format"


class NewerFormatError(ValueError):
    """A file was written by a later release."""


def migrations_for(content: Mapping[str, Any], path: object, unversioned: int = 1) -> Sequence[Migration]:
    """The migrations that bring a file's content to the current format, in order; none if it can be read as it is.

    Args:
        content: of the file.
        path: for error messages; None if it is unknown.
        unversioned: the format to assume if none is recorded, as in formats 1 and 2.

    Raises:
        NewerFormatError: if the format is newer than this release.
        ValueError: if the recorded version is invalid.
    """
    version = content.get(FORMAT_KEY, unversioned)
    name = "the checkpoint" if path is None else repr(str(path))
    if type(version) is not int or version < 1:
        raise ValueError(f"{name} is damaged (its format version is {version!r}): restore it from a copy.")
    if version > FORMAT:
        raise NewerFormatError(
            f"{name} has format {version}, which is newer than this release of lightning_fed can read (formats 1 to "
            f"{FORMAT}): upgrade lightning_fed."
        )
    return [migration for migration in MIGRATIONS[version - 1 :] if migration.changes_content]


def versioned(content: dict[str, Any]) -> dict[str, Any]:
    """Record the current format in ``content``, and return it."""
    content[FORMAT_KEY] = FORMAT
    return content


def upgrade_checkpoint(checkpoint: dict[str, Any], path: object = None) -> dict[str, Any]:
    """Migrate a Lightning checkpoint in place, except for its federation header, and return it."""
    for migration in migrations_for(checkpoint, path):
        migration.checkpoint(checkpoint)
    return versioned(checkpoint)


def federation_migrations(header: Mapping[str, Any], path: object) -> Sequence[Migration]:
    """The migrations that a federation header and its files need; none in the current format."""
    return migrations_for(header, path, unversioned=1 if "algorithm" in header else 2)


def upgrade_federation(stored: StoredFederation) -> None:
    """Migrate a federation header, its client files and its algorithm state in place."""
    for migration in federation_migrations(stored.header, stored.path):
        migration.federation(stored)
    versioned(stored.header)
