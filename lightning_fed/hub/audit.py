"""A site's append-only log of what it sends."""

from __future__ import annotations

import json
import threading
from collections import defaultdict
from datetime import UTC, datetime
from pathlib import Path


class AuditLog:
    """Appends JSON lines to ``<identity>.audit.jsonl``. Each line reopens the file, so that it can be rotated."""

    def __init__(self, identity_path: Path) -> None:
        self.path = Path(f"{identity_path}.audit.jsonl")
        self._counted: dict[tuple[str, str], list[int]] = defaultdict(list)
        self._lock = threading.Lock()
        self._append("")

    def record(self, receiver: str, kind: str, size: int, messages: int = 1) -> None:
        """Log a message before it is sent. If this raises, it must not be sent."""
        now = datetime.now(UTC).isoformat(timespec="milliseconds")
        line = {"time": now, "receiver": receiver, "kind": kind, "bytes": size, "messages": messages}
        self._append(json.dumps(line) + "\n")

    def count(self, receiver: str, kind: str, size: int) -> None:
        """Add a message of the transport, such as a heartbeat, to the next totals."""
        with self._lock:
            self._counted[receiver, kind].append(size)

    def record_totals(self) -> None:
        """Log one line for each receiver and kind that was counted since the last call."""
        with self._lock:
            counted, self._counted = self._counted, defaultdict(list)
        for (receiver, kind), sizes in counted.items():
            self.record(receiver, kind, sum(sizes), len(sizes))

    def _append(self, text: str) -> None:
        try:
            with self.path.open("a") as file:
                file.write(text)
        except OSError as error:
            raise OSError(
                error.errno,
                f"Cannot write the audit log ({error.strerror}). Make it writable, or a link to a writable file",
                str(self.path),
            ) from None
