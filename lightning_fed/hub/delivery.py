"""Ordered, exactly-once delivery between two processes over a relay that may lose frames (go-back-N).

The messages to a site form one byte stream, which is cut into chunks. The sender keeps a chunk until the receiver
has acknowledged it, so the hub stores nothing and may be killed at any time. Every frame, also a heartbeat, states the
sender's position. A receiver therefore sees a loss as a gap, and a slow link never causes a retransmission.
"""

from __future__ import annotations

import struct
from collections import deque
from concurrent.futures import Future
from enum import IntEnum
from typing import NamedTuple

from lightning_fed.hub.inbox import Inbox, Message

CHUNK_BYTES = 2**18
HEADER = struct.Struct("!B8s7Q")
ENVELOPE = struct.Struct("!QHH")  # the lengths of a message's payload, channel and kind


class Frame(IntEnum):
    HEARTBEAT = 0
    CHUNK = 1
    NOTE = 2
    PING = 3
    PONG = 4
    FINISHED = 5
    FAILED = 6


class Header(NamedTuple):
    """The start of every frame. It does not name the sending site, which only the subject proves."""

    frame: int
    roster: bytes
    session: int
    receiver_session: int
    attempt: int  # counts how often the sender went back
    oldest: int  # earlier bytes will not be sent again
    position: int
    received: int  # of the opposite direction, like failed_attempt
    failed_attempt: int


class Chunk(NamedTuple):
    start: int
    end: int
    envelope: bytes
    data: memoryview
    delivered: Future[bool] | None  # in a message's last chunk


def window_bytes(num_sites: int) -> int:
    """How much may be in flight from one site to another. This bounds the hub's memory."""
    return max(2**24 // max(num_sites - 1, 1), 2**21)


def pack_envelope(channel: str, kind: str, size: int) -> bytes:
    return ENVELOPE.pack(size, len(channel.encode()), len(kind.encode())) + (channel + kind).encode()


def unpack_envelope(body: memoryview) -> tuple[str, str, int, memoryview]:
    """Return the channel, the kind, the payload's size, and the rest of the body."""
    size, channel, kind = ENVELOPE.unpack_from(body)
    rest = body[ENVELOPE.size :]
    return str(rest[:channel], "utf-8"), str(rest[channel : channel + kind], "utf-8"), size, rest[channel + kind :]


class Outgoing:
    """The stream to one site."""

    def __init__(self, window: int) -> None:
        self.attempt = 1
        self.furthest = 0
        self._window, self._end, self._acknowledged = window, 0, 0
        self._in_flight: deque[Chunk] = deque()
        self._queued: deque[Chunk] = deque()

    @property
    def position(self) -> int:
        return self._queued[0].start if self._queued else self._end

    @property
    def oldest(self) -> int:
        return self._in_flight[0].start if self._in_flight else self.position

    @property
    def can_send(self) -> bool:
        return bool(self._queued) and self.position - self._acknowledged < self._window

    def append(self, envelope: bytes, payload: memoryview, delivered: Future[bool]) -> None:
        offsets = range(0, max(len(payload), 1), CHUNK_BYTES)
        for offset in offsets:
            start, data = self._end, payload[offset : offset + CHUNK_BYTES]
            self._end += len(envelope) + len(data)
            self._queued.append(Chunk(start, self._end, envelope, data, delivered if offset == offsets[-1] else None))
            envelope = b""

    def next_chunk(self) -> Chunk:
        self._in_flight.append(chunk := self._queued.popleft())
        self.furthest = max(self.furthest, chunk.end)
        return chunk

    def acknowledge(self, received: int, failed_attempt: int = 0) -> None:
        self._acknowledged = max(self._acknowledged, received)
        for chunks in (self._in_flight, self._queued):
            while chunks and chunks[0].end <= received:
                if delivered := chunks.popleft().delivered:
                    delivered.set_result(True)
        if failed_attempt == self.attempt:
            self.attempt += 1
            self._queued.extendleft(reversed(self._in_flight))
            self._in_flight.clear()

    def discard(self) -> None:
        """Give up all messages. They occupy the window until the receiver answers, as the hub may still hold them."""
        for chunks in (self._in_flight, self._queued):
            while chunks:
                if delivered := chunks.popleft().delivered:
                    delivered.set_result(False)


class Incoming:
    """The stream from one process of a site."""

    def __init__(self, inbox: Inbox, sender: int, name: str, session: int) -> None:
        self.received = self.failed_attempt = 0
        self._inbox, self._sender, self._name, self._session = inbox, sender, name, session
        self._message: Message | None = None
        self._channel, self._missing = "", 0

    def accept(self, header: Header, body: memoryview, limit: int) -> bool:
        """Process any frame, and return whether the sender needs an answer."""
        before = self.received, self.failed_attempt
        if header.oldest > self.received:
            self.received, self._message = header.oldest, None
        if self._message or self._inbox.unread_bytes[self._sender] <= limit:  # otherwise the sender must wait
            if header.position > self.received:
                self.failed_attempt = header.attempt
            elif header.position == self.received and header.frame == Frame.CHUNK:
                self._append(body, limit)
        return before != (self.received, self.failed_attempt)

    def _append(self, body: memoryview, limit: int) -> None:
        self.received += len(body)
        if self._message is None:
            self._channel, kind, self._missing, body = unpack_envelope(body)
            refusal = f"{self._name} sent a message of {self._missing:,} bytes, but the maximum size is {limit:,}."
            self._message = Message(
                self._sender, self._session, kind, bytearray(), refusal if self._missing > limit else ""
            )
        if not self._message.refusal:
            self._message.payload.extend(body[: self._missing])
        self._missing -= len(body)
        if self._missing <= 0:
            self._inbox.put(self._channel, self._message)
            self._message = None
