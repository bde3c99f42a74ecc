"""Versioned text files of runs and comparisons.

A JSON record holds its own version. ``format.json`` holds that of the CSV and YAML files in its folder, which other
tools read and which therefore have no extra entry.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import yaml

from lightning_fed.compat.storage import FORMAT_KEY, migrations_for, versioned
from lightning_fed.compat.storage.migration import Migration

FORMAT_FILE = "format.json"


def write_record(path: Path, content: Mapping[str, Any]) -> None:
    """Atomically write a JSON record, unless that would replace an unreadable or newer one (ValueError)."""
    if path.exists():
        read_record(path)
    path.parent.mkdir(parents=True, exist_ok=True)
    temporary = path.with_name(f"{path.name}.writing")
    temporary.write_text(json.dumps(versioned(dict(content))) + "\n")
    temporary.replace(path)


def read_record(path: Path) -> dict[str, Any]:
    """A JSON or YAML record in the current format; raises a ValueError if it is unreadable or newer."""
    content = _parse(path)
    for migration in migrations_for(content, path) if path.suffix == ".json" else check_folder(path.parent):
        migration.record(path.name, content)
    content.pop(FORMAT_KEY, None)
    return content


def mark_folder(folder: Path) -> None:
    """Create a folder if needed, and record that its files have the current format."""
    write_record(folder / FORMAT_FILE, {})


def check_folder(folder: Path) -> Sequence[Migration]:
    """The migrations for a folder's files; raises a ValueError if its format is unreadable or newer."""
    path = folder / FORMAT_FILE
    return migrations_for(_parse(path) if path.exists() else {}, folder)


def _parse(path: Path) -> dict[str, Any]:
    try:
        content = json.loads(path.read_text()) if path.suffix == ".json" else yaml.safe_load(path.read_text())
        if not isinstance(content, dict):
            raise ValueError("it holds no mapping")
    except (ValueError, yaml.YAMLError) as error:
        reason = " ".join(str(error).split())
        raise ValueError(f"{str(path)!r} is damaged ({reason}): restore it from a copy, or move it away.") from error
    return content
