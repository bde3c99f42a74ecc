"""The blocking, thread-safe connection of a site's first rank to the other sites."""

from __future__ import annotations

import asyncio
import atexit
import math
import os
import secrets
import sys
import threading
import time
from collections.abc import Iterable
from concurrent.futures import Future, wait
from contextlib import suppress
from typing import Any

from lightning_fed.hub.audit import AuditLog
from lightning_fed.hub.delivery import CHUNK_BYTES, Frame, pack_envelope
from lightning_fed.hub.errors import HubError
from lightning_fed.hub.inbox import Inbox, Message
from lightning_fed.hub.link import TICK, Link
from lightning_fed.hub.membership import Membership, current_membership
from lightning_fed.hub.peer import Peer
from lightning_fed.hub.presence import Presence
from lightning_fed.hub.store import SHARED, Store

MAX_MESSAGE_BYTES = 2**32
CLOSING_SILENCE = 30.0  # seconds for which closing waits for a silent receiver

_shared: dict[tuple[int, Membership], Connection] = {}


def shared_connection(timeout: float = 60.0) -> Connection:
    """Return this process's connection, which the first call opens with the timeout. It is closed at exit."""
    if (membership := current_membership()) is None:
        raise ValueError("This process has no roster. Start it with `lightning-fed launch --roster --identity`.")
    key = os.getpid(), membership
    if key not in _shared or _shared[key].is_closed:
        connection = _shared[key] = Connection(membership, timeout)
        atexit.register(lambda: connection.close(failed=hasattr(sys, "last_value")))
    return _shared[key]


class Connection:
    """Sends and receives messages through the hub. A newer connection of a site ends the older one.

    It reconnects by itself. Calls that wait raise HubError once the hub has been away for ``timeout`` seconds.

    Attributes:
        session: identifies this process; a later process of the site has a larger one.
        store: the store that all sites may write.
        max_message_bytes: the largest message. A sender also waits while more than this is unread here.
    """

    def __init__(self, membership: Membership, timeout: float = 60.0) -> None:
        self.membership, self.roster, self.site = membership, membership.roster, membership.site
        self.max_message_bytes = MAX_MESSAGE_BYTES
        self.is_closed = False
        self._audit, self._inbox = AuditLog(membership.identity.path), Inbox()
        self._undelivered: dict[Future[bool], int] = {}
        self._may_send = asyncio.Event()
        self._link = link = Link(self.roster, membership.identity, timeout)
        self.store = self._store(SHARED)
        try:
            self._presence = Presence(link, membership, self._audit)
            self.session = self._presence.session
            others = [site for site in range(len(self.roster.sites)) if site != self.site]
            self._peers = {site: Peer(link, site, self.session, self._inbox, self._audit) for site in others}
            link.run(link.listen, "data", self._handle)
            link.spawn(self._send_chunks())
            self._presence.start(list(self._peers.values()))
        except BaseException:
            link.close()
            self._audit.record_totals()
            raise

    @property
    def timeout(self) -> float:
        return self._link.timeout

    @timeout.setter
    def timeout(self, seconds: float) -> None:
        self._link.timeout = seconds

    @property
    def is_connected(self) -> bool:
        return self._link.is_connected

    @property
    def uptime(self) -> float:
        """A clock in seconds that stops while the hub is away."""
        return self._link.uptime

    def store_of(self, site: int) -> Store:
        """The store that all may read and only that site may write."""
        return self._store(self.roster.names[site])

    def session_of(self, site: int) -> int:
        """The session of a site's newest process, or 0 if none was heard."""
        return self.session if site == self.site else self._peers[site].session

    def has_left(self, site: int) -> bool:
        """Whether a site's newest process has closed its connection."""
        return site != self.site and self._peers[site].farewell is not None

    def is_revoked(self, site: int) -> bool:
        """Whether the hub no longer admits a site."""
        return self.roster.names[site] in self._presence.revoked

    def silence(self, site: int) -> float:
        """Seconds since a site was last heard, without those in which the hub was away."""
        return 0.0 if site == self.site else self._link.uptime - self._peers[site].heard

    def explain(self, site: int) -> str:
        """A sentence for the error about a site that does not answer."""
        return "" if site == self.site else self._presence.explain(self._peers[site])

    def report(self, **fields: Any) -> None:
        """Update what ``lightning-fed status`` shows of this site."""
        self.membership.status.update(fields)

    def send(self, to: int, channel: str, kind: str, payload: bytes | bytearray | memoryview) -> Future[bool]:
        """Queue a message for a site's running process, or else for its next one. It arrives once and in order.

        The payload is not copied, so it must not change until the future is done. The result is False if the message
        was discarded, or if the process ended without acknowledging it. Callbacks of the future must not block.
        """
        data = self._admit(to, kind, payload, self.max_message_bytes)
        delivered: Future[bool] = Future()
        delivered.set_running_or_notify_cancel()
        if to == self.site:
            self._inbox.put(channel, Message(to, self.session, kind, bytearray(data)))
            delivered.set_result(True)
            return delivered
        peer, envelope = self._peers[to], pack_envelope(channel, kind, len(data))
        self._undelivered[delivered] = to
        delivered.add_done_callback(self._undelivered.pop)
        self._link.call_soon(peer.enqueue, peer.running_session, envelope, data, delivered)
        self._link.call_soon(self._may_send.set)
        return delivered

    def note(self, to: int, channel: str, kind: str, payload: bytes = b"") -> None:
        """Send a small message at most once, ahead of queued ones, to whichever process of a site runs now."""
        data = self._admit(to, kind, payload, CHUNK_BYTES)
        if to == self.site:
            self.send(to, channel, kind, data)
        else:
            self._link.spawn(self._peers[to].transmit(Frame.NOTE, pack_envelope(channel, kind, len(data)) + data))

    def receive(self, channel: str, timeout: float | None, sender: int | None = None) -> Message:
        """Return the next message of a channel, from one sender or any, or raise TimeoutError."""
        deadline = time.monotonic() + (math.inf if timeout is None else timeout)
        while not (message := self._inbox.take(channel, sender, min(deadline - time.monotonic(), TICK))):
            self._link.check()
            if time.monotonic() >= deadline:
                reason = "" if sender is None else f" {self.explain(sender)}"
                raise TimeoutError(f"No message arrived within {timeout:g} s.{reason}")
        if message.refusal:
            raise HubError(message.refusal)
        return message

    def forget(self, channel: str) -> None:
        """Drop the unread and all future messages of a channel."""
        self._inbox.forget(channel)

    def ping(self, sites: Iterable[int], timeout: float) -> set[int]:
        """Return the sites that answer in time. They do so whatever their program is doing."""
        asked, token, deadline = set(sites), secrets.token_bytes(8), time.monotonic() + timeout
        answers = {site: self._peers[site].pings.setdefault(token, threading.Event()) for site in asked - {self.site}}
        try:
            while missing := [site for site, answer in answers.items() if not answer.is_set()]:
                self._link.check()
                if (remaining := deadline - time.monotonic()) <= 0:
                    break
                for site in missing:
                    self._link.spawn(self._peers[site].transmit(Frame.PING, token))
                answers[missing[0]].wait(min(remaining, 2 * TICK))
            return asked - set(missing)
        finally:
            for site in answers:
                del self._peers[site].pings[token]

    def is_sending(self, to: int) -> bool:
        """Whether a message to a site is neither delivered nor dropped."""
        return any(site == to and not future.done() for future, site in self._undelivered.copy().items())

    def discard(self, to: int) -> None:
        """Give up the undelivered messages to a site. Those in flight may still arrive."""
        if to != self.site:
            self._link.call_soon(self._peers[to].outgoing.discard)

    def flush(self, timeout: float) -> bool:
        """Wait until all messages are delivered or dropped, and return whether they were in time."""
        deadline = time.monotonic() + timeout
        while wait(self._undelivered.copy(), min(deadline - time.monotonic(), TICK)).not_done:
            self._link.check()
            if time.monotonic() >= deadline:
                return False
        return True

    def close(self, failed: bool = False) -> None:
        """Deliver what running sites still await, and disconnect. After a failure, wait only briefly."""
        if self.is_closed or os.getpid() != self._link.process:
            return
        self.is_closed = True
        if failed:
            self.timeout = min(self.timeout, 2)
        try:
            with suppress(HubError):
                deadline = time.monotonic() + self.timeout
                while not self.flush(TICK) and any(map(self._is_receiving, self._peers.values())):
                    if failed and time.monotonic() > deadline:
                        break
                self._presence.leave(Frame.FAILED if failed else Frame.FINISHED)
        finally:
            self._link.close()
            for peer in self._peers.values():
                peer.outgoing.discard()
            self._audit.record_totals()

    def _is_receiving(self, peer: Peer) -> bool:
        patience = min(self.timeout, CLOSING_SILENCE) if peer.running_session else 2
        return self.is_sending(peer.site) and not peer.farewell and self.silence(peer.site) < patience

    def _store(self, owner: str) -> Store:
        # Keys contain site indices, which mean something else under another roster.
        return Store(self._link, owner, self.roster.digest[:16], self._audit)

    def _admit(self, to: int, kind: str, payload: bytes | bytearray | memoryview, limit: int) -> memoryview:
        self._link.check_open()
        if not 0 <= to < len(self.roster.sites):
            raise ValueError(f"There is no site {to} among the {len(self.roster.sites)} of the roster.")
        data, name = memoryview(payload), self.roster.names[to]
        if data.nbytes > limit:
            raise ValueError(
                f"A message to {name} ({kind}) has {data.nbytes:,} bytes, but the maximum size through a hub is "
                f"{limit:,}. Share fewer parameters, for example by freezing layers or training adapters."
            )
        if to != self.site:
            self._audit.record(name, kind, data.nbytes)
        return data.cast("B") if data.nbytes else memoryview(b"")

    async def _handle(self, sender: str, data: bytes) -> None:
        for peer in self._peers.values():
            if peer.name == sender:
                await peer.handle(data, self.max_message_bytes)
                self._may_send.set()

    async def _send_chunks(self) -> None:
        """Serve the receivers in turn, so that a slow or dead one delays no other."""
        while await self._may_send.wait():
            self._may_send.clear()
            for peer in self._peers.values():
                if await peer.transmit_chunk():
                    self._may_send.set()
                    await self._link.drain()
