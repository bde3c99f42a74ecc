"""Reads offline W&B runs back. wandb has no Python reader for its log files, only the classes of their records."""

from __future__ import annotations

import json
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from wandb.proto.wandb_internal_pb2 import Record

BLOCK, HEADER = 32768, 7  # LevelDB's log format
FULL, LAST = 1, 4


def quiet_environment(folder: Path) -> dict[str, str]:
    """Variables that keep W&B offline, silent and inside a folder."""
    places = {f"WANDB_{kind}_DIR": str(folder / "wandb-home" / kind) for kind in ("DATA", "CACHE", "CONFIG")}
    switches = {"WANDB_MODE": "offline", "WANDB_SILENT": "true", "WANDB_ERROR_REPORTING": "false"}
    return {**places, **switches, "WANDB_CONSOLE": "off", "WANDB_X_DISABLE_STATS": "true"}


def records_in(file: Path) -> Iterator[Any]:
    content, position, pending = file.read_bytes(), HEADER, b""
    while position + HEADER <= len(content):
        if (left := -position % BLOCK) and left < HEADER:
            position += left
            continue
        _, size, kind = struct.unpack_from("<IHB", content, position)
        pending += content[position + HEADER : position + HEADER + size]
        position += HEADER + size
        if kind in (FULL, LAST) and position <= len(content):
            yield Record.FromString(pending)
            pending = b""


def values_of(items: Any) -> dict[str, Any]:
    return {item.key or ".".join(item.nested_key): json.loads(item.value_json) for item in items}


class OfflineRun:
    """What one process has logged to a run."""

    def __init__(self, file: Path) -> None:
        self.file = file
        self.id = file.stem.removeprefix("run-")
        self.records = [*records_in(file)]
        self.rows = [values_of(history.item) for history in self.all("history")]
        self.config: dict[str, Any] = {}
        for config in [*(run.config for run in self.all("run")), *self.all("config")]:
            self.config |= values_of(config.update)

    def all(self, kind: str) -> list[Any]:
        return [getattr(record, kind) for record in self.records if record.HasField(kind)]

    def table(self, name: str) -> list[dict[str, Any]]:
        path = [row[f"{name}.path"] for row in self.rows if f"{name}.path" in row][-1]
        table = json.loads((self.file.parent / "files" / path).read_text())
        return [dict(zip(table["columns"], row)) for row in table["data"]]


def offline_runs(folder: Path) -> list[OfflineRun]:
    """All below a folder, oldest first."""
    return [OfflineRun(file) for file in sorted(folder.glob("**/offline-run-*/*.wandb"), key=lambda f: f.parent.name)]
