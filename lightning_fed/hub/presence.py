"""Tells the hub and the other sites that this process runs, and finds out what became of silent sites."""

from __future__ import annotations

import asyncio
import itertools
import threading
import time
from contextlib import suppress

from lightning_fed.hub.audit import AuditLog
from lightning_fed.hub.delivery import Frame
from lightning_fed.hub.errors import HubError, HubRefused
from lightning_fed.hub.link import Link
from lightning_fed.hub.membership import Membership
from lightning_fed.hub.peer import Peer
from lightning_fed.hub.status import Status, read_status, roster_difference, write_status

HEARTBEAT_SECONDS = 1.0
SILENT_SECONDS = 3.0
STATUS_SECONDS = 5.0
HEARTBEATS_PER_AUDIT = 60


class Presence:
    """Registers a new process of a site. Raises HubRefused if the hub has another roster."""

    def __init__(self, link: Link, membership: Membership, audit: AuditLog) -> None:
        self._link, self._membership, self._audit = link, membership, audit
        self._name = membership.name
        self._peers: list[Peer] = []
        self._statuses: dict[str, Status] = {}
        self.revoked: set[str] = set()
        self._leaving = threading.Event()
        self._reporter = threading.Thread(target=self._keep_reporting, name="hub status", daemon=True)
        difference = roster_difference(link)
        previous = read_status(link, self._name)
        self._completed = previous.completed
        # The clock keeps sessions in order if the hub has lost its storage.
        self.session = max(previous.session + 1, time.time_ns() // 10**6)
        self._write("FAILED" if difference else "")
        if difference:
            raise HubRefused(difference)

    def start(self, peers: list[Peer]) -> None:
        self._peers = peers
        self._link.run(self._link.listen, "probe", self._answer_probe)
        self._link.run(self._link.listen, "session", self._compare_session)
        self._link.spawn(self._send_heartbeats())
        self._reporter.start()

    def leave(self, farewell: Frame) -> None:
        self._leaving.set()
        for peer in self._peers:
            self._link.run(peer.transmit, farewell)
        self._reporter.join()
        self._write(farewell.name)

    def explain(self, peer: Peer) -> str:
        """Say in a sentence what is known of a site."""
        if not self._link.is_connected:
            return str(self._link.failure or self._link.unreachable())
        silence = self._link.uptime - peer.heard
        if peer.running_session and silence < SILENT_SECONDS:
            return f"{peer.name} is connected to the hub."
        if peer.name in self.revoked:
            return f"{peer.name} was removed from the hub's roster. Restart all sites with the new roster."
        status = self._statuses.get(peer.name, Status())
        if status.session > peer.session and status.roster != self._link.roster.digest:
            return f"{peer.name} last connected with another roster. All sites need the hub's roster."
        if peer.farewell:
            return f"The program at {peer.name} has {peer.farewell.name.lower()}."
        if peer.session:
            return f"The last contact with {peer.name} was {silence:.0f} s ago."
        return f"{peer.name} has not connected to the hub."

    async def _send_heartbeats(self) -> None:
        for beat in itertools.count(1):
            await self._link.post(self._name, "session", str(self.session).encode())
            for peer in self._peers:
                await peer.transmit(Frame.HEARTBEAT)
            if beat % HEARTBEATS_PER_AUDIT == 0:
                self._audit.record_totals()
            await asyncio.sleep(HEARTBEAT_SECONDS)

    async def _answer_probe(self, asker: str, data: bytes) -> None:
        self._audit.count(asker, "control", 0)
        await self._link.post(asker, "present")

    async def _compare_session(self, sender: str, data: bytes) -> None:
        if sender == self._name and int(data) > self.session:
            self._link.failure = HubRefused(
                f"Another process has connected to the hub as {self._name}. Run one launcher per identity."
            )

    def _keep_reporting(self) -> None:
        reported: dict[str, object] = {}
        due = time.monotonic() + STATUS_SECONDS
        while not self._leaving.wait(HEARTBEAT_SECONDS) and not self._link.failure:
            with suppress(HubError):  # the program's own calls report it
                for peer in self._peers:
                    is_silent = not peer.running_session or self._link.uptime - peer.heard > SILENT_SECONDS
                    if is_silent and not self._is_revoked(peer):
                        self._look_up(peer)
                if (report := dict(self._membership.status)) != reported or time.monotonic() > due:
                    self._write()
                    reported, due = report, time.monotonic() + STATUS_SECONDS

    def _is_revoked(self, peer: Peer) -> bool:
        """Ask the hub whether it still admits a site. If not, nothing waits for that site any more."""
        hub = self._link.roster.hub.name
        self._audit.count(hub, "control", len(hub))
        if peer.name in read_status(self._link, hub).report.get("names", [peer.name]):
            self.revoked.discard(peer.name)
            return False
        self.revoked.add(peer.name)
        self._link.call_soon(peer.leave, peer.session, Frame.FAILED)
        return True

    def _look_up(self, peer: Peer) -> None:
        self._audit.count(self._link.roster.hub.name, "control", len(peer.name))
        status = self._statuses[peer.name] = read_status(self._link, peer.name)
        if status.session and status.farewell in ("FINISHED", "FAILED"):
            received = status.received.get(f"{self._name}/{self.session}", 0)
            self._link.call_soon(peer.leave, status.session, Frame[status.farewell], received)

    def _write(self, farewell: str = "") -> None:
        received = {f"{peer.name}/{peer.session}": peer.incoming.received for peer in self._peers if farewell}
        status = Status(self.session, self._link.roster.digest, dict(self._membership.status), farewell, received)
        status.completed = self._completed
        self._audit.count(self._link.roster.hub.name, "status", write_status(self._link, status))
