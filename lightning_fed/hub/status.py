"""What the hub and each site publish about themselves."""

from __future__ import annotations

import json
import time
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from datetime import UTC, datetime
from typing import Any

from lightning_fed.hub.link import Link
from lightning_fed.hub.membership import STOPPED
from lightning_fed.hub.store import Store


@dataclass
class Status:
    """The last report of a member's newest process. All fields are empty if it has never connected.

    Attributes:
        roster: the digest of its roster.
        report: what the program reported, such as its round.
        farewell: ``FINISHED`` or ``FAILED`` once the process has ended.
        received: its last acknowledgements, by ``name/session``, in case their frames were lost.
        contact: when the hub stored the report, in seconds since the epoch.
        completed: the last run for which the launcher needs no more restarts. Later processes keep it.
    """

    session: int = 0
    roster: str = ""
    report: dict[str, Any] = field(default_factory=dict)
    farewell: str = ""
    received: dict[str, int] = field(default_factory=dict)
    contact: float = 0.0
    completed: str = ""

    @property
    def outcome(self) -> str:
        """How the process has ended; empty if it has not. It may exit normally although its fit did not finish."""
        state = self.report.get("state")
        return state if self.farewell and state in (STOPPED, "interrupted", "failed") else self.farewell.lower()


def write_status(link: Link, status: Status) -> int:
    """Publish the status of the link's identity, and return its size."""
    value = json.dumps(asdict(status), default=str).encode()
    Store(link, link.identity.name, "hub").set("status", value)
    return len(value)


def read_status(link: Link, name: str) -> Status:
    """Read a member's status, ignoring malformed fields."""
    entry, status = Store(link, name, "hub").entry("status"), Status()
    with suppress(ValueError, AttributeError, RecursionError):
        fields = json.loads(entry.value or b"")
        for key, default in asdict(status).items():
            if type(fields.get(key)) is type(default):
                setattr(status, key, fields[key])
        status.contact = datetime.fromisoformat(entry.time[:19]).replace(tzinfo=UTC).timestamp()
    return status


def roster_difference(link: Link) -> str | None:
    """Return an error message if the hub has another roster."""
    roster, hub = link.roster, read_status(link, link.roster.hub.name)
    start = time.monotonic()  # of the hub's first answer
    while hub.roster != roster.digest:
        # An operator's own server accepts connections before it has a roster, and a hub reads a new one with a delay.
        if time.monotonic() - start > (min(link.timeout, 3) if hub.roster else link.timeout):
            return (
                f"{link.identity.name} has another roster than the hub. {roster.path} lists {roster.summary}, and the "
                f"hub's lists {hub.report.get('sites')}. Order, ranks and certificates must agree: copy the hub's."
            )
        time.sleep(0.1)
        hub = read_status(link, roster.hub.name)
    return None


def probe(link: Link, names: list[str], timeout: float) -> set[str]:
    """Return the sites whose process answers. This uses other subjects than a running site of the same identity."""
    answered: set[str] = set()

    async def note_answer(sender: str, data: bytes) -> None:
        answered.add(sender)

    link.run(link.listen, "present", note_answer)
    for name in names:
        link.run(link.post, name, "probe")
    deadline = time.monotonic() + timeout
    while not answered.issuperset(names) and time.monotonic() < deadline:
        time.sleep(0.02)
    return set(answered)
