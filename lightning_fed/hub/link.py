"""A TLS connection to the NATS server that runs on its own thread and reconnects by itself."""

from __future__ import annotations

import asyncio
import concurrent.futures
import json
import logging
import os
import secrets
import socket
import ssl
import threading
import time
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from typing import Any

from nats import errors
from nats.aio.client import Client
from nats.aio.msg import Msg

from lightning_fed.hub.errors import HubError, HubRefused
from lightning_fed.hub.identity import Identity
from lightning_fed.hub.roster import Roster

logger = logging.getLogger(__name__)
Handler = Callable[[Msg], Awaitable[None]]

THREAD_NAME = "lightning_fed hub"
TICK = 0.25
MAX_SILENT_SECONDS = 15  # after these, a connection is replaced although TCP has reported nothing
UNSENT_BYTES = 2**19  # in the kernel; more would delay acknowledgements and notes

_open_links: set[Link] = set()


def tls_context(roster: Roster, identity: Identity) -> ssl.SSLContext:
    """A context that presents the identity and trusts only the roster's hub."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.load_verify_locations(cadata=roster.hub.certificate)
    context.load_cert_chain(identity.certificate_file, identity.key_file)
    return context


class Link:
    """Publishes at most once, and repeats requests until they are answered. Its coroutines run on ``loop``.

    Each attempt uses a new client, because nats-py's own reconnection takes a slow, busy link for a dead one.

    Attributes:
        timeout: seconds without the hub after which calls raise.
        failure: the error that ended the link for good.
    """

    def __init__(self, roster: Roster, identity: Identity, timeout: float) -> None:
        self.roster, self.identity, self.timeout = roster, identity, timeout
        self.failure: HubError | None = None
        self.process = os.getpid()
        self._tls = tls_context(roster, identity)
        self._client = Client()
        self._echo = f"_INBOX.{secrets.token_hex(8)}"
        self._handlers: dict[str, Handler] = {self._echo: _ignore}
        self._problem, self._full_until = "no answer", 0.0
        self._heard, self._uptime, self._downtime = time.monotonic(), 0.0, 0.0
        self._tasks: set[concurrent.futures.Future[None]] = set()
        self.loop = asyncio.new_event_loop()
        self.loop.set_exception_handler(lambda loop, context: logger.debug("In the event loop: %s", context))
        self._thread = threading.Thread(target=self.loop.run_forever, name=THREAD_NAME, daemon=True)
        self._thread.start()
        _open_links.add(self)
        self.spawn(self.listen("full", self._note_full_disk))
        self.spawn(self._count_downtime())
        self.spawn(self._stay_connected())

    @property
    def is_connected(self) -> bool:
        return self.failure is None and self._client.is_connected and self._downtime < 5

    @property
    def uptime(self) -> float:
        """A clock that stops while nothing arrives from the hub."""
        return self._uptime + min(time.monotonic() - self._heard, 2 * TICK)

    def unreachable(self) -> HubError:
        return HubError(
            f"Cannot reach the hub at {self.roster.address} ({self._problem}). Check that `lightning-fed hub` runs "
            "there, and that your firewall allows outbound connections to that port."
        )

    def full(self, reason: str) -> HubError:
        return HubError(
            f"The hub at {self.roster.address} is full ({reason}). Its operator can free disk space, or restart it "
            "with an empty --directory. The sites can then resume from their checkpoints."
        )

    def check_open(self) -> None:
        """Raise HubError if the link has ended or belongs to another process."""
        if os.getpid() != self.process:
            raise HubError("A forked process cannot use its parent's connection to the hub.")
        if self.failure:
            raise type(self.failure)(*self.failure.args)

    def check(self) -> None:
        """Also raise if the hub has been away for longer than the timeout."""
        self.check_open()
        if self._downtime > self.timeout and not self.is_connected:
            raise self.unreachable()

    def run[T](self, function: Callable[..., Coroutine[Any, Any, T]], *arguments: Any) -> T:
        """Run a coroutine function from another thread, and return its result."""
        self.check_open()
        future = asyncio.run_coroutine_threadsafe(function(*arguments), self.loop)
        while not concurrent.futures.wait([future], TICK).done or future.cancelled():
            self.check_open()
        return future.result()

    def call_soon(self, function: Callable[..., None], *arguments: Any) -> None:
        """Call a function on the link's thread, unless that has ended."""
        with suppress(RuntimeError):
            self.loop.call_soon_threadsafe(function, *arguments)

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine in the background. An exception in it ends the link."""

        def finish(future: concurrent.futures.Future[None]) -> None:
            self._tasks.discard(future)
            if not future.cancelled() and (error := future.exception()) and not self.failure:
                self.failure = error if isinstance(error, HubError) else HubError(f"The connection failed: {error}")

        self._tasks.add(future := asyncio.run_coroutine_threadsafe(coroutine, self.loop))
        future.add_done_callback(finish)

    def close(self) -> None:
        if self in _open_links and os.getpid() == self.process:
            _open_links.discard(self)
            self.failure = self.failure or HubError("The connection to the hub is closed.")
            asyncio.run_coroutine_threadsafe(self._stop(), self.loop)
            self._thread.join()
            self.loop.close()

    async def subscribe(self, subject: str, handler: Handler) -> None:
        self._handlers[subject] = handler
        if self._client.is_connected:
            await self._subscribe(subject, handler)

    async def listen(self, purpose: str, handler: Callable[[str, bytes], Awaitable[None]]) -> None:
        """Call a handler with the sender's name, as the server states it, and the data of each message to us."""
        name = self.identity.name
        for subject in (f"from.*.mail.*.{name}.{purpose}", f"mail.{name}.{name}.{purpose}"):
            await self.subscribe(subject, lambda message: handler(message.subject.split(".")[1], message.data))

    async def post(self, receiver: str, purpose: str, data: bytes = b"") -> None:
        await self.publish(f"mail.{self.identity.name}.{receiver}.{purpose}", data)

    async def publish(self, subject: str, data: bytes) -> None:
        """Queue a message without suspending, or drop it if there is no connection."""
        if self._client.is_connected and not self.failure:
            await self._client.publish(subject, data)

    async def drain(self) -> None:
        """Wait until the socket has taken what was published."""
        await asyncio.sleep(0)
        while not self._client.is_connected or self._transport().get_write_buffer_size():
            await asyncio.sleep(0.005 if self._client.is_connected else TICK)

    async def request(self, subject: str, data: bytes, headers: dict[str, str] | None = None) -> dict[str, Any]:
        """Return JetStream's answer to a request that is safe to repeat."""
        # A busy link delays the answer, so the timeout for a missing hub may be too short for it.
        deadline, patience = self.uptime + max(self.timeout, 10), 2.0
        while self.uptime < deadline:
            self.check()
            if self.uptime < self._full_until:
                raise self.full("no space left on its disk")
            if (client := self._client).is_connected:
                task = asyncio.ensure_future(client.request(subject, data, patience, headers=headers))
                while client.is_connected and not task.done():
                    await asyncio.wait([task], timeout=TICK)
                if not task.cancel() and not task.cancelled():
                    with suppress(errors.Error):
                        answer: dict[str, Any] = json.loads(task.result().data)
                        if answer.get("error", {}).get("err_code") != 10059:  # a new hub has no streams yet
                            return answer
                patience *= 2
            await asyncio.sleep(0.02)
        raise HubError(
            f"The hub at {self.roster.address} runs, but its storage does not answer. Its disk may be full, or its "
            "operator has not run `lightning-fed hub --create-streams`. See the hub's log."
        )

    async def _count_downtime(self) -> None:
        while True:  # in ticks, so that a suspended process does not blame the hub
            await asyncio.sleep(TICK)
            self._downtime += TICK

    async def _stay_connected(self) -> None:
        was_connected = False
        while not self.failure:
            try:
                await self._connect()
                if was_connected:
                    logger.warning("%s has reconnected to the hub.", self.identity.name)
                was_connected, self._problem, self._downtime = True, "the connection was lost", 0.0
                while self._client.is_connected and self._downtime < MAX_SILENT_SECONDS and not self.failure:
                    await self.publish(self._echo, b"")
                    await asyncio.sleep(TICK)
                if not self.failure:
                    logger.warning("%s lost its connection to the hub and is reconnecting.", self.identity.name)
            except (OSError, RuntimeError, errors.Error) as error:
                if not isinstance(error, errors.NoServersError):  # which hides the cause
                    await self._note_error(error)
                self._raise_if_refused(error)
                if isinstance(error, ConnectionError) and self._client._transport_encrypted:  # a reset hid the alert
                    self._problem = "it disconnected after the TLS handshake, as it does if a certificate is not listed"
            finally:
                await self._disconnect()
            await asyncio.sleep(TICK)

    async def _connect(self) -> None:
        self._client = Client()
        await self._client.connect(
            f"tls://{self.roster.address}",
            tls=self._tls,
            tls_hostname=self.roster.hub.name,
            name=self.identity.name,
            error_cb=self._note_error,
            allow_reconnect=False,
            max_reconnect_attempts=1,
            reconnect_time_wait=0,
            connect_timeout=10,
            pending_size=0,  # publish must not suspend
        )
        if not self._client.is_connected:
            raise ConnectionError("it closed the connection")
        with suppress(AttributeError, OSError):  # not on every system
            option = socket.TCP_NOTSENT_LOWAT
            self._transport().get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, option, UNSENT_BYTES)
        for subject, handler in list(self._handlers.items()):
            await self._subscribe(subject, handler)

    async def _subscribe(self, subject: str, handler: Handler) -> None:
        async def handle(message: Msg) -> None:
            self._heard, self._uptime, self._downtime = time.monotonic(), self.uptime, 0.0
            await handler(message)

        await self._client.subscribe(subject, cb=handle)

    async def _note_full_disk(self, sender: str, data: bytes) -> None:
        if sender == self.roster.hub.name:  # which repeats this while it lasts
            self._full_until = self.uptime + 2

    async def _note_error(self, error: Exception) -> None:
        self._problem = str(error) or "no answer"
        logger.debug("The NATS client reported an error.", exc_info=error)

    def _raise_if_refused(self, error: Exception) -> None:
        if isinstance(error, ssl.SSLCertVerificationError):
            raise HubRefused(
                f"The server at {self.roster.address} does not have the hub's certificate from {self.roster.path} "
                f"({error.verify_message}). Check that the roster is current and that no proxy intercepts TLS."
            )
        text = str(error).lower()
        if "authorization violation" in text or ("alert" in text and ("certificate" in text or "unknown ca" in text)):
            raise HubRefused(
                f"The hub at {self.roster.address} refused the certificate of {self.identity.name}: it has expired or "
                "is not in the hub's roster. Ask the hub's operator to list a valid one."
            )

    def _transport(self) -> Any:
        """The TCP transport below TLS, or None. nats-py has no public way to it."""
        writer = getattr(self._client._transport, "_bare_io_writer", None)
        return writer and writer.transport

    async def _disconnect(self) -> None:
        if transport := self._transport():
            transport.abort()  # an orderly close would wait for a dead peer
        # A client that fails to flush while closing leaves the tasks of its subscriptions behind.
        for subscription in self._client._subs.values():
            subscription._stop_processing()
        with suppress(OSError, RuntimeError, AttributeError, errors.Error, asyncio.TimeoutError):
            await asyncio.wait_for(self._client.close(), 1)

    async def _stop(self) -> None:
        while tasks := asyncio.all_tasks() - {asyncio.current_task()}:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks, timeout=TICK)
        self.loop.call_soon(self.loop.stop)


async def _ignore(message: Msg) -> None:
    pass


def _release_sockets() -> None:
    """Keep a forked loader worker from holding a dead parent's connection open."""
    for link in _open_links:
        if (transport := link._transport()) and (descriptor := transport.get_extra_info("socket").fileno()) >= 0:
            with open(os.devnull) as null:
                os.dup2(null.fileno(), descriptor, inheritable=False)


# asyncio warns of each write to a lost connection, which the link reports once.
logging.getLogger("asyncio").addFilter(lambda record: record.threadName != THREAD_NAME)
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_release_sockets)
