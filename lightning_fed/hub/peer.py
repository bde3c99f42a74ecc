"""The frames that this process exchanges with one other site."""

from __future__ import annotations

import logging
import struct
import threading
from concurrent.futures import Future

from lightning_fed.hub.audit import AuditLog
from lightning_fed.hub.delivery import HEADER, Frame, Header, Incoming, Outgoing, unpack_envelope, window_bytes
from lightning_fed.hub.inbox import Inbox, Message
from lightning_fed.hub.link import Link

logger = logging.getLogger(__name__)


class Peer:
    """Follows the processes of another site. Methods run on the link's thread; others only read attributes.

    Attributes:
        session: of the site's newest process, or 0 if none was heard.
        farewell: how that process ended, if it said so.
        heard: the link's uptime at the last frame.
        pings: the events of unanswered pings, by their token.
    """

    def __init__(self, link: Link, site: int, own_session: int, inbox: Inbox, audit: AuditLog) -> None:
        self.site, self.name = site, link.roster.names[site]
        self.session, self.heard = 0, link.uptime
        self.farewell: Frame | None = None
        self.pings: dict[bytes, threading.Event] = {}
        self.outgoing = Outgoing(window_bytes(len(link.roster.sites)))
        self.incoming = Incoming(inbox, site, self.name, 0)
        self._link, self._own_session, self._inbox, self._audit = link, own_session, inbox, audit
        self._roster = bytes.fromhex(link.roster.digest)[:8]
        self._warnings: set[str] = set()

    @property
    def running_session(self) -> int:
        return 0 if self.farewell else self.session

    def enqueue(self, session: int, envelope: bytes, payload: memoryview, delivered: Future[bool]) -> None:
        """Queue a message for one process, or with session 0 for the next that is heard."""
        if session in (0, self.running_session):
            self.outgoing.append(envelope, payload, delivered)
        else:
            delivered.set_result(False)

    async def transmit(self, frame: Frame, body: bytes = b"") -> None:
        if frame != Frame.NOTE:
            self._audit.count(self.name, "control", HEADER.size + len(body))
        await self._link.post(self.name, "data", self._header(frame) + body)

    async def transmit_chunk(self) -> bool:
        """Send the next chunk if the window allows it, and return whether it did."""
        if not (self.running_session and self.outgoing.can_send):
            return False
        header, furthest = self._header(Frame.CHUNK), self.outgoing.furthest
        chunk = self.outgoing.next_chunk()
        if chunk.end <= furthest:
            self._audit.count(self.name, "retransmission", len(chunk.data))
        await self._link.post(self.name, "data", header + chunk.envelope + chunk.data)
        return True

    async def handle(self, data: bytes, limit: int) -> None:
        """Process a frame. ``limit`` bounds both a message and the unread bytes."""
        try:
            header = Header(*HEADER.unpack_from(data))
            if header.roster != self._roster:
                self._warn("it has another roster")
            elif header.session > self.session or header.session == self.running_session:
                await self._handle(Frame(header.frame), header, memoryview(data)[HEADER.size :], limit)
        except (struct.error, ValueError):
            self._warn("it is malformed")

    def leave(self, session: int, farewell: Frame, received: int = 0) -> None:
        """Note that a process has ended, after receiving so many bytes."""
        if session == self.running_session:
            self.farewell = farewell
            self.outgoing.acknowledge(received)
            self.outgoing.discard()

    async def _handle(self, frame: Frame, header: Header, body: memoryview, limit: int) -> None:
        self.heard = self._link.uptime
        if must_answer := header.session > self.session:
            self._begin_session(header.session)
        if header.receiver_session == self._own_session:
            self.outgoing.acknowledge(header.received, header.failed_attempt)
            must_answer |= self.incoming.accept(header, body, limit)
        if frame == Frame.NOTE and self._inbox.unread_bytes[self.site] <= limit:
            channel, kind, _, payload = unpack_envelope(body)
            self._inbox.put(channel, Message(self.site, self.session, kind, bytearray(payload)))
        elif frame == Frame.PING:
            await self.transmit(Frame.PONG, bytes(body[:8]))
        elif frame == Frame.PONG and (answered := self.pings.get(bytes(body))):
            answered.set()
        elif frame in (Frame.FINISHED, Frame.FAILED):
            self.leave(self.session, frame)
        if must_answer:
            await self.transmit(Frame.HEARTBEAT)

    def _begin_session(self, session: int) -> None:
        if self.running_session:
            self.outgoing.discard()
        if self.farewell != Frame.FINISHED:  # the last messages of a successful program are still valid
            self._inbox.drop_session(self.site, self.session)
        self.incoming = Incoming(self._inbox, self.site, self.name, session)
        self.session, self.farewell = session, None

    def _header(self, frame: Frame) -> bytes:
        sent = self.outgoing.attempt, self.outgoing.oldest, self.outgoing.position
        received = self.incoming.received, self.incoming.failed_attempt
        return HEADER.pack(frame, self._roster, self._own_session, self.session, *sent, *received)

    def _warn(self, reason: str) -> None:
        if reason not in self._warnings:
            self._warnings.add(reason)
            logger.warning("Refused a message from %s because %s.", self.name, reason)
