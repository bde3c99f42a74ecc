"""The transport of fault-tolerant sites that connect to a hub.

The connection delivers every message to a process that keeps running, across outages. So a site is lost only if its
process ends, closes this network, or is silent while the hub is reachable. Tensors travel as safetensors.
"""

from __future__ import annotations

import atexit
import json
import threading
from collections import Counter
from collections.abc import Iterable, Sequence
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from typing import Any

import safetensors.torch
from safetensors import SafetensorError
from torch import Tensor

from lightning_fed.features.fault_tolerance.network.links import DTYPES, Parcel, PeerLost, Received, pack
from lightning_fed.features.fault_tolerance.network.through_hub.clock import RECONNECT_SECONDS, HubClock
from lightning_fed.features.fault_tolerance.network.through_hub.store import HubStore
from lightning_fed.features.fault_tolerance.network.transport import Network
from lightning_fed.features.sites.store.secret import Signatures
from lightning_fed.hub.connection import Connection
from lightning_fed.hub.delivery import CHUNK_BYTES
from lightning_fed.hub.errors import HubError
from lightning_fed.hub.inbox import Message

POLL_SECONDS = 0.25
# The kinds of messages. In the audit log, a colon and the protocol's own kind follow the first three.
TENSORS, CONTROL, CONTROL_COPY = "tensors", "control", "control copy"
JOIN, LEAVE, DROPPED = "join", "leave", "dropped"


class HubNetwork(Network):
    """See ``Network``. ``name`` is its channel and key prefix."""

    def __init__(self, connection: Connection, name: str, send_timeout: float) -> None:
        super().__init__(connection.site, len(connection.roster.sites), send_timeout, RECONNECT_SECONDS + 10)
        self._connection, self._name, self._clock = connection, name, HubClock(connection)
        self.has_linked = True
        self.signatures = Signatures(b"", name)  # no secret: the hub authenticates senders
        self.store = HubStore(connection, name, self.signatures.refuse)
        self.incarnation = self.store.add(f"incarnation/{self.rank}", 1)
        self._failure: Exception | None = None
        # Sessions by site: which was told that this network is open, which has it open, and which has left it.
        self._greeted: dict[int, int] = {}
        self._present: dict[int, int] = {}
        self._departed: dict[int, int] = {}
        self._notes_sent: Counter[int] = Counter()
        self._notes_received: Counter[int] = Counter()
        self._greet()
        self._reader = threading.Thread(target=self._read, name="hub network", daemon=True)
        self._reader.start()
        atexit.register(self.close)

    def note(self, rank: int, header: dict[str, Any]) -> None:
        """A note would queue behind tensors, so a copy overtakes them. It may be lost, and numbers keep the order."""
        with self._lock:
            self._check(rank)
            if rank == self.rank:
                self.inbox.put(Received(rank, json.loads(json.dumps(header)), []))
            elif not self._has_departed(rank):
                payload = json.dumps([self._notes_sent[rank] + 1, header]).encode()
                self._notes_sent[rank] += 1
                self._connection.send(rank, self._name, f"{CONTROL}: {header.get('kind')}", payload)
                if self.is_sending(rank) and len(payload) <= CHUNK_BYTES:
                    self._connection.note(rank, self._name, f"{CONTROL_COPY}: {header.get('kind')}", payload)

    def send(self, rank: int, header: dict[str, Any], tensors: Sequence[Tensor]) -> None:
        """Tensors for a site that has long been silent are dropped, since they would pile up in memory."""
        self._check(rank)
        parcel = pack(header, tensors)
        if rank == self.rank:
            self.inbox.put(Received(rank, json.loads(json.dumps(header)), parcel.tensors))
        elif self._has_departed(rank):
            self.inbox.put(PeerLost(rank))
        elif self._connection.silence(rank) > self.connect_timeout:
            self._connection.send(rank, self._name, DROPPED, b"")  # or it would wait for them when it returns
            self.inbox.put(PeerLost(rank))
        else:
            delivered = self._connection.send(rank, self._name, f"{TENSORS}: {header.get('kind')}", serialize(parcel))
            with self._lock:
                self._unsettled[rank] += 1
                self.wire_bytes += parcel.num_bytes
            delivered.add_done_callback(partial(self._on_delivery, rank))

    def ping(self, ranks: Iterable[int], timeout: float) -> set[int]:
        """Any frame counts as an answer, because on a slow link the real one waits behind megabytes of tensors."""
        connection, asked = self._connection, set(ranks)
        missing, start, deadline = asked - {self.rank}, connection.uptime, self.clock() + timeout
        while missing and (remaining := deadline - self.clock()) > 0:
            seconds = min(max(remaining, 0.05), POLL_SECONDS)
            with self._changed:
                present = self._changed.wait_for(lambda: {*filter(self._is_present, missing)}, seconds)
            answered = connection.ping(present, seconds)
            answered |= {site for site in present if connection.uptime - start > connection.silence(site)}
            missing.difference_update({site for site in answered if self._is_present(site)})
        return asked - missing

    def clock(self) -> float:
        """Stops during an outage of the hub, and raises HubError once the connection has given up."""
        if self._failure is not None:
            raise HubError(str(self._failure))
        return self._clock.read()

    def close(self) -> None:
        with self._lock:
            if self._closed:
                return
            self._closed = True
        atexit.unregister(self.close)
        with suppress(HubError):
            self._connection.send(self.rank, self._name, LEAVE, b"")  # wakes the reader
            self._reader.join()
            for site in self.others:
                if self._running_session(site) and not self._has_departed(site):
                    self._connection.send(site, self._name, LEAVE, b"")
        self._connection.forget(self._name)

    def _open_subnetwork(self, name: str) -> Network:
        return HubNetwork(self._connection, f"{self._name}/{name}", self.send_timeout)

    def is_revoked(self, rank: int) -> bool:
        return self._connection.is_revoked(rank)

    def _explain(self, rank: int) -> str:
        return self._connection.explain(rank)

    def _running_session(self, site: int) -> int:
        return 0 if self._connection.has_left(site) else self._connection.session_of(site)

    def _is_present(self, site: int) -> bool:
        return self._present.get(site) == self._running_session(site)

    def _has_departed(self, site: int) -> bool:
        return self._departed.get(site) == self._connection.session_of(site)

    def _on_delivery(self, site: int, delivered: Future[bool]) -> None:
        if not delivered.result():
            self.inbox.put(PeerLost(site))
        self._settle(site, 1)

    # On the reader's thread.

    def _read(self) -> None:
        try:
            while not self._closed:
                self._clock.read()
                self._greet()
                # A loss is reported after the last messages of the process.
                ended = [site for site in self._present if not self._is_present(site)]
                try:
                    self._accept(self._connection.receive(self._name, 0 if ended else POLL_SECONDS))
                except TimeoutError:
                    for site in ended:
                        self._lose(site)
        except Exception as error:
            self._failure = error
            self.inbox.put(PeerLost(self.rank))

    def _greet(self) -> None:
        with self._lock:
            for site in self.others:
                if (session := self._running_session(site)) > self._greeted.get(site, 0):
                    self._greeted[site] = session
                    self._connection.send(site, self._name, JOIN, str(self._notes_sent[site]).encode())

    def _lose(self, site: int) -> None:
        self._departed[site] = self._present.pop(site)
        del self._notes_received[site]
        self.inbox.put(PeerLost(site))

    def _accept(self, message: Message) -> None:
        site = message.sender
        if site == self.rank or message.session <= self._departed.get(site, 0):
            return
        with self._changed:
            if self._present.get(site, message.session) != message.session:
                self._lose(site)
            self._present[site] = message.session
            self._changed.notify_all()
        try:
            self._handle(site, message.kind.partition(":")[0], message.payload)
        except (KeyError, RuntimeError, SafetensorError, TypeError, ValueError) as error:
            self.signatures.refuse(f"a malformed message from {self._connection.roster.names[site]}: {error!r}")
            self.inbox.put(PeerLost(site))  # so that nobody waits for what it should have been

    def _handle(self, site: int, kind: str, payload: bytearray) -> None:
        if kind == TENSORS:
            self.inbox.put(Received(site, *deserialize(payload, self.most_bytes)))
        elif kind == JOIN:
            self._notes_received[site] = max(self._notes_received[site], int(payload))
        elif kind == DROPPED:
            self.inbox.put(PeerLost(site))
        elif kind == LEAVE:
            self._lose(site)
        else:
            (number, header), expected = json.loads(payload), self._notes_received[site] + 1
            if number == expected or (number > expected and kind == CONTROL):
                self._notes_received[site] = number
                self.inbox.put(Received(site, {**header}, []))


def serialize(parcel: Parcel) -> bytes:
    """A safetensors file with the JSON text as its first tensor."""
    return safetensors.torch.save({str(index): each for index, each in enumerate([parcel.text, *parcel.tensors])})


def deserialize(payload: bytearray, most_bytes: float) -> tuple[dict[str, Any], list[Tensor]]:
    """Return the header and the tensors. Empties the payload, to hold one copy fewer."""
    if len(payload) > most_bytes:
        raise ValueError(f"{len(payload)} bytes exceed the limit of {most_bytes}")
    content = bytes(payload)
    payload.clear()
    named = safetensors.torch.load(content)
    text, *tensors = (named[str(index)] for index in range(len(named)))
    if unsupported := {tensor.dtype for tensor in tensors} - {*DTYPES.values()}:
        raise TypeError(f"tensors of {unsupported}")
    return {**json.loads(text.numpy().tobytes())["header"]}, tensors
