"""Delivers messages between any two ranks, although only each site's first rank is connected to the hub."""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from itertools import groupby
from typing import TYPE_CHECKING, NoReturn

from lightning_fed.features.hub_transport.backend.frames import CLOSED, Buffer, Frame, pack, unpack
from lightning_fed.features.hub_transport.backend.local_links import LocalLink
from lightning_fed.features.hub_transport.backend.rendezvous import POLL_SECONDS, Run, is_running
from lightning_fed.features.sites.waiting import WaitReporter, timeout_message
from lightning_fed.hub.errors import HubError
from lightning_fed.hub.membership import site_name

if TYPE_CHECKING:
    from lightning_fed.hub.connection import Connection

CLOSE_SECONDS = 5.0
SILENT_SECONDS = 30.0
CAUSE_BYTES = 1000


class Router:
    """The mailbox of one rank, which sends everything to its site's first rank.

    A failed wait closes it. Ranks that then wait for this one raise with the same cause.

    Args:
        rank: this one.
        site_of: the site of each rank.
        links: to the other ranks of this site.
        timeout: the strategy's, in seconds.

    Attributes:
        cause: what the other ranks are told when it closes.
    """

    def __init__(self, rank: int, site_of: Sequence[int], links: dict[int, LocalLink], timeout: float) -> None:
        self.rank, self.site_of, self.site, self.timeout = rank, site_of, site_of[rank], timeout
        self.cause, self.is_closed = "", False
        self._links, self._first = links, site_of.index(self.site)
        self._inbox: dict[tuple[str, int], memoryview] = {}
        self._lost: dict[int, str] = {}  # why no more messages will come from a rank
        self._changed = threading.Condition()
        for other in links:
            threading.Thread(target=self._read_link, args=[other], name="local link", daemon=True).start()

    def send(self, key: str, targets: Sequence[int], kind: str, payload: Buffer) -> None:
        """Send a copy of the payload, once per site, without waiting for the receivers."""
        if self.is_closed:
            raise ConnectionError(self.cause)
        for _, ranks in groupby(sorted(targets), self.site_of.__getitem__):
            self._route(pack(key, self.rank, [*ranks], payload, kind))

    def poll(self, key: str, sources: Sequence[int], seconds: float) -> list[int]:
        """Wait for messages, but not after one of their senders is lost; returns the senders of the missing ones."""

        def missing() -> list[int]:
            return [source for source in sources if (key, source) not in self._inbox]

        with self._changed:
            self._changed.wait_for(lambda: not missing() or self._lost.keys() & missing(), seconds)
            return missing()

    def receive(self, key: str, sources: Sequence[int], timeout: float) -> list[memoryview]:
        """One message from each source.

        Raises:
            ConnectionError: naming the site that has ended, failed or not answered in time.
        """
        with WaitReporter(self.site, timeout, explain=self._explain) as reporter:
            while True:
                with self._changed:
                    if not (missing := self.poll(key, sources, 0.5)):
                        return [self._inbox.pop((key, source)) for source in sources]
                    causes = [cause for rank, cause in self._lost.items() if rank in missing]
                if causes:
                    self._fail(causes[0])
                self._keep_waiting(sorted({self.site_of[rank] for rank in missing}), reporter, timeout)

    def flush(self, timeout: float) -> None:
        """Wait until what has been sent no longer depends on this process."""

    def close(self) -> None:
        """Tell the other ranks that this one sends no more."""
        if not self.is_closed:
            self.is_closed, self.cause = True, self.cause or ended(self.site)
            self._lose(range(len(self.site_of)), self.cause)
            self._send_last(pack(CLOSED, self.rank, [], self.cause.encode()))

    def _send_last(self, content: bytearray) -> None:
        for link in self._links.values():
            link.send(content)
            link.close()

    def _route(self, content: bytearray) -> None:
        self._links[self._first].send(content)

    def _accept(self, frame: Frame, content: bytearray) -> None:
        with self._changed:
            self._inbox[frame.key, frame.source] = frame.payload
            self._changed.notify_all()

    def _explain(self, site: int) -> str:
        return ""

    def _keep_waiting(self, sites: list[int], reporter: WaitReporter, timeout: float) -> None:
        if reporter.seconds > timeout + CLOSE_SECONDS:  # the first rank's error says more, so it should come first
            self._fail(timeout_message(sites, timeout))

    def _fail(self, cause: str) -> NoReturn:
        self.cause = cause
        self.close()
        raise ConnectionError(cause)

    def _lose(self, ranks: Sequence[int], cause: str) -> None:
        with self._changed:
            for rank in ranks:
                self._lost.setdefault(rank, cause)
            self._changed.notify_all()

    def _read_link(self, other: int) -> None:
        try:
            while (frame := unpack(content := self._links[other].receive())).key != CLOSED:
                self._accept(frame, content)
            cause = cause_in(frame)
        except ConnectionResetError:
            cause = f"Rank {other} of {ended(self.site)}"
        except (OSError, ValueError) as error:
            cause = f"{site_name(self.site)} cannot forward a message: {error}"
        self._lose(range(len(self.site_of)) if other == self._first else [other], cause)


class Gateway(Router):
    """The router of a site's first rank, which forwards between the hub and the site's other ranks."""

    def __init__(
        self, connection: Connection, run: Run, site_of: Sequence[int], links: dict[int, LocalLink], timeout: float
    ) -> None:
        self._connection, self._run = connection, run
        super().__init__(site_of.index(connection.site), site_of, links, timeout)
        threading.Thread(target=self._read_hub, name="hub gateway", daemon=True).start()

    def flush(self, timeout: float) -> None:
        connection, deadline = self._connection, time.monotonic() + timeout
        with suppress(HubError):
            while not connection.flush(POLL_SECONDS) and time.monotonic() < deadline:
                receivers = filter(connection.is_sending, self._running())
                if all(connection.silence(site) > SILENT_SECONDS for site in receivers):
                    return

    def close(self) -> None:
        if not (self.cause or hasattr(sys, "last_value")):  # the site's other ranks may be in their last collective
            with self._changed:
                self._changed.wait_for(lambda: self._links.keys() <= self._lost.keys(), SILENT_SECONDS)
        super().close()

    def _running(self) -> list[int]:
        return [site for site, session in self._run.sessions.items() if is_running(self._connection, site, session)]

    def _send_last(self, content: bytearray) -> None:
        super()._send_last(content)
        with suppress(HubError):
            for site in self._running():
                self._connection.send(site, self._run.channel, "end", content)
            self.flush(CLOSE_SECONDS)
            self._connection.forget(self._run.channel)

    def _route(self, content: bytearray) -> None:
        self._accept(unpack(content), content)

    def _accept(self, frame: Frame, content: bytearray) -> None:
        if (site := self.site_of[frame.targets[0]]) == self.site:
            for rank in self._links.keys() & frame.targets:  # first, since this process may end once it has the frame
                self._links[rank].send(content)
            if self.rank in frame.targets:
                super()._accept(frame, content)
        elif site in self._running():
            self._connection.send(site, self._run.channel, frame.kind, content)

    def _explain(self, site: int) -> str:
        return "" if site == self.site else self._connection.explain(site)

    def _keep_waiting(self, sites: list[int], reporter: WaitReporter, timeout: float) -> None:
        reporter.update(sites)
        if reporter.seconds <= timeout:  # even an unlimited wait ends if a site is unreachable
            timeout = max(self.timeout, CLOSE_SECONDS)
            sites = [site for site in sites if site != self.site and self._connection.silence(site) > timeout]
        if sites:
            self._fail(" ".join([timeout_message(sites, timeout), *dict.fromkeys(map(self._explain, sites))]).strip())

    def _read_hub(self) -> None:
        while not self.is_closed:
            gone = self._run.sessions.keys() - self._running()  # before reading, so that their last messages count
            try:
                message = self._connection.receive(self._run.channel, POLL_SECONDS)
            except TimeoutError:
                for site in gone:
                    cause = self._explain(site) if self._connection.is_revoked(site) else ended(site)
                    self._lose(self._ranks_of(site), cause)
            except HubError as error:
                self._lose(range(len(self.site_of)), str(error))
                return
            else:
                self._accept_from(message.sender, message.payload)

    def _accept_from(self, site: int, content: bytearray) -> None:
        """A site may send only as its own ranks, and only to ranks here."""
        theirs, cause = self._ranks_of(site), f"{site_name(site)} has sent an invalid message. Use the same release."
        with suppress(ValueError, RecursionError):
            if (frame := unpack(content)).key == CLOSED:
                cause = cause_in(frame)
            elif frame.source in theirs and set() < {*frame.targets} <= {*self._ranks_of(self.site)}:
                self._accept(frame, content)
                return
        self._lose(theirs, cause)

    def _ranks_of(self, site: int) -> list[int]:
        return [rank for rank, its_site in enumerate(self.site_of) if its_site == site]


def ended(site: int) -> str:
    return f"{site_name(site)} has ended or restarted; see its output. Launch all sites with --restarts to resume."


def cause_in(frame: Frame) -> str:
    return "".join(filter(str.isprintable, bytes(frame.payload[:CAUSE_BYTES]).decode(errors="replace")))
