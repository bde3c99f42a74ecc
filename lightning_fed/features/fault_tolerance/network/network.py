"""The transport of a fault-tolerant federation: any rank may fail, stop or be slow, and the others go on.

Everything rests on a ``TCPStore`` that no rank hosts. Small notes are queues in the store; tensors travel over
links (``links.py``) between two ranks, which are made when first used and made anew
after a loss. There is no default process group and no collective, so nobody ever waits for everybody.

A rank that died is noticed when its connections close: at once, or, if it had forked data loader workers, when those
have noticed it too (about five seconds later), or when it has not taken a message in time.
"""

from __future__ import annotations

import atexit
import itertools
import json
import logging
import queue
import secrets
import threading
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import torch.distributed as dist
from torch import Tensor

from lightning_fed.features.fault_tolerance.network.links import RECEIVER, SENDER, Link, PeerLost, Received, pack
from lightning_fed.features.fault_tolerance.network.threads import ReceiverThread, SenderThread
from lightning_fed.features.fault_tolerance.network.transport import Network
from lightning_fed.features.sites.store.addresses import is_loopback, own_address
from lightning_fed.features.sites.store.secret import Signatures, SignedStore, asking_store, secret_of_run
from lightning_fed.features.sites.store.store import connect_store
from lightning_fed.federation.exchange.process_groups import FOREVER

__all__ = ["PeerLost", "PeerNetwork", "Received"]

logger = logging.getLogger(__name__)

# What notes between ranks hold beside their kind.
NOTE = {"sender": int, "header": dict, "number": int, "to": int, "generation": int, "name": str}
# How often a rank that waits for a link looks whether the peer has been restarted meanwhile.
SECONDS_BETWEEN_POLLS = 0.5


class PeerNetwork(Network):
    """A :class:`~lightning_fed.features.fault_tolerance.network.transport.Network` of direct connections.

    Args:
        host: where the store is.
        port: where the store is.
        rank: this rank.
        num_ranks: how many ranks there are.
        prefix: of all keys in the store. Networks that follow each other (one for each ``fit``) must differ in it.
        send_timeout: seconds that a peer may take for one message.
        connect_timeout: seconds to wait for the store, and for a peer when a link to it is made.

    Raises:
        ConnectionError: if the store cannot be reached.
        ValueError: if the other ranks have another secret.
    """

    store: SignedStore

    def __init__(
        self,
        host: str,
        port: int,
        rank: int,
        num_ranks: int,
        prefix: str = "lightning_fed",
        send_timeout: float = 30.0,
        connect_timeout: float = 30.0,
    ) -> None:
        super().__init__(rank, num_ranks, send_timeout, connect_timeout)
        self._address, self._prefix = (host, port), prefix
        # A client serves one call at a time, so whoever may wait in it needs one alone. These two never wait.
        client = connect_store(host, port, connect_timeout)
        self._client = dist.PrefixStore(prefix, client)
        self._own_address = partial(own_address, host, client)
        self._own_address()  # tells the store's machine at which address others reach it
        self.needs_link_check = not is_loopback(host)
        self.signatures = Signatures(secret_of_run(), prefix)
        self.store = SignedStore(self._client.clone(), self.signatures)
        self.store.require_equal_secret(rank)
        # For links, one after the other: each new connection to a store looks up names, which takes seconds where the
        # name server is slow. More are made when more links are made at once.
        self._idle_clients: queue.SimpleQueue[dist.Store] = queue.SimpleQueue()
        for _ in range(2):
            self._idle_clients.put(self._client.clone())
        self._counters = SignedStore(self._client, self.signatures)
        self.incarnation = self._counters.add(f"incarnation/{rank}", 1)
        self._ping_numbers = itertools.count()
        self._answers: dict[int, set[int]] = {}
        self._accepted: dict[int, queue.SimpleQueue[str]] = {}
        self._linked_incarnation: dict[int, int] = {}
        self._senders: dict[int, SenderThread] = {}
        self._receivers: dict[int, ReceiverThread] = {}
        mail_client = connect_store(host, port, connect_timeout)
        mail_client.set_timeout(FOREVER)
        self._mail = threading.Thread(
            target=self._read_mail, args=[dist.PrefixStore(prefix, mail_client)], name="mail", daemon=True
        )
        self._mail.start()
        # An interpreter must not end under threads that wait in C++.
        atexit.register(self.close)

    def note(self, rank: int, header: dict[str, Any]) -> None:
        """Send a small message through the store.

        It waits there for a rank that has not started yet, but not for the next process of a rank that died.

        Raises:
            TypeError: if the header is not a JSON object.
            RuntimeError: if the store is gone.
        """
        self._check(rank)
        if not isinstance(header, dict):
            raise TypeError(f"a header must be a JSON-serializable dict, not {type(header).__name__}.")
        text = json.dumps({"kind": "note", "sender": self.rank, "header": header})
        if rank == self.rank:
            self.inbox.put(Received(rank, json.loads(text)["header"], []))
        else:
            self._post(rank, self._incarnation_of(rank), text)

    def send(self, rank: int, header: dict[str, Any], tensors: Sequence[Tensor]) -> None:
        """Send a message with tensors, which are copied; returns at once.

        If it is lost, and with it whatever else waits for that rank, a :class:`PeerLost` arrives. (It may, rarely,
        have been received nevertheless.) The next message tries a new link.

        Raises:
            TypeError: if the header is not a JSON object, or a tensor is of a kind that links do not carry.
        """
        parcel = pack(header, tensors)
        if rank == self.rank:
            self.inbox.put(Received(rank, json.loads(json.dumps(header)), parcel.tensors))
            return
        with self._lock:
            self._check(rank)
            self._unsettled[rank] += 1
            self.wire_bytes += parcel.num_bytes
            if rank not in self._senders:
                self._senders[rank] = SenderThread(
                    rank,
                    partial(self._connect, rank),
                    partial(self._is_current, rank),
                    self.inbox,
                    partial(self._settle, rank),
                    self.send_timeout,
                )
                self._senders[rank].start()
            self._senders[rank].parcels.put(parcel)

    def ping(self, ranks: Iterable[int], timeout: float) -> set[int]:
        """Ask ranks, all at once, whether they run; their mail threads answer whatever else they do.

        Args:
            ranks: whom to ask.
            timeout: seconds to wait for the last of them.

        Returns:
            those that answered in time.

        Raises:
            RuntimeError: if the store is gone.
        """
        asked = set(ranks)
        deadline = time.monotonic() + timeout
        with self._lock:
            number = next(self._ping_numbers)
            answers = self._answers[number] = asked & {self.rank}
        try:
            text = json.dumps({"kind": "ping", "sender": self.rank, "number": number, "to": self.incarnation})
            for rank in asked - {self.rank}:
                self._check(rank)
                self._post(rank, self._incarnation_of(rank), text)
            with self._changed:
                self._changed.wait_for(lambda: answers >= asked, max(deadline - time.monotonic(), 0))
                return set(answers)
        finally:
            del self._answers[number]

    def close(self) -> None:
        """End all threads and links, at once (what is not delivered is lost). May be called again."""
        with self._lock:
            if self._closed:
                return
            self._closed = True
        atexit.unregister(self.close)
        try:
            self._post(self.rank, self.incarnation, json.dumps({"kind": "stop"}))
        except RuntimeError:
            logger.debug("the store is gone, and with it the mail thread")
        # The mail thread first: it starts the receivers.
        self._mail.join(self.connect_timeout)
        threads = [*self._senders.values(), *self._receivers.values()]
        for thread in threads:
            thread.close()
        deadline = time.monotonic() + self.connect_timeout  # in which a link that is being made ends
        for thread in threads:
            thread.join(max(deadline - time.monotonic(), 0))

    def _open_subnetwork(self, name: str) -> Network:
        prefix = f"{self._prefix}/{name}"
        return PeerNetwork(*self._address, self.rank, self.num_ranks, prefix, self.send_timeout, self.connect_timeout)

    def _incarnation_of(self, rank: int) -> int:
        """The newest process of a rank; 1 if there has been none, whose mail then waits for the first."""
        return max(self._counters.add(f"incarnation/{rank}", 0), 1)

    @asking_store()
    def _post(self, rank: int, incarnation: int, text: str) -> None:
        place = f"mail/{rank}/{incarnation}"
        self._client.queue_push(place, self.signatures.sign_note(text, place))

    # Links, on the thread of their sender or receiver.

    def _connect(self, rank: int) -> Link:
        """Make a link to a peer.

        Raises:
            ConnectionError: if it does not answer in time.
            RuntimeError: if the link could not be made, or the store is gone.
        """
        client = self._take_client()
        # Whatever an earlier attempt has left in the store would mislead gloo, hence a number for each.
        generation = self._counters.add("generation", 1)
        accepted = self._accepted[generation] = queue.SimpleQueue()
        request = json.dumps({"kind": "connect", "sender": self.rank, "generation": generation, "to": self.incarnation})
        self._client.set(f"open/{generation}", "")
        try:
            return self._link(client, generation, SENDER, self._await_acceptance(rank, accepted, request))
        finally:
            del self._accepted[generation]
            self._client.delete_key(f"open/{generation}")

    def _await_acceptance(self, rank: int, accepted: queue.SimpleQueue[str], request: str) -> str:
        """Ask a peer for a link; returns its name, which the peer has drawn."""
        deadline = time.monotonic() + self.connect_timeout
        asked = 0
        while True:
            if (incarnation := self._incarnation_of(rank)) != asked:
                self._post(rank, incarnation, request)
                asked = self._linked_incarnation[rank] = incarnation
            with suppress(queue.Empty):
                return accepted.get(timeout=SECONDS_BETWEEN_POLLS)
            if self._closed or time.monotonic() > deadline:
                raise ConnectionError(f"rank {rank} did not answer within {self.connect_timeout} s.")

    def _accept(self, sender: int, incarnation: int, generation: int) -> Link:
        """Make the other end of a link.

        Raises:
            ConnectionError: if the sender has given it up meanwhile.
            RuntimeError: if the link could not be made, or the store is gone.
        """
        client = self._take_client()
        if not self._client.check([f"open/{generation}"]):
            raise ConnectionError(f"rank {sender} no longer waits for link {generation}.")
        name = secrets.token_hex(16)  # so that nothing from an earlier link counts in this one
        self._post(sender, incarnation, json.dumps({"kind": "accept", "generation": generation, "name": name}))
        return self._link(client, generation, RECEIVER, name)

    def _take_client(self) -> dist.Store:
        """A client in which a link that is being made may wait."""
        try:
            return self._idle_clients.get(block=False)
        except queue.Empty:
            return self._client.clone()

    def _link(self, client: dist.Store, generation: int, side: int, name: str) -> Link:
        store = dist.PrefixStore(f"link/{generation}", client)
        address = self._own_address()
        link = Link(store, side, self.connect_timeout, self.signatures, name, lambda: self.most_bytes, address)
        self.has_linked = True
        self._idle_clients.put(client)  # one that failed is not used again
        return link

    def _is_current(self, rank: int) -> bool:
        return self._linked_incarnation.get(rank) == self._incarnation_of(rank)

    # Mail, on its thread.

    def _read_mail(self, client: dist.Store) -> None:
        try:
            place = f"mail/{self.rank}/{self.incarnation}"
            while not self._closed:
                signed = client.queue_pop(place)
                try:
                    if (mail := self.signatures.open_note(signed, place)) is not None:
                        self._handle(json.loads(mail))
                except (AttributeError, KeyError, RecursionError, TypeError, ValueError) as error:
                    self.signatures.refuse(f"a malformed control message: {error!r}")
        except RuntimeError as error:
            if not self._closed:
                logger.warning("rank %d has lost the store: %s", self.rank, error)
                self.inbox.put(PeerLost(self.rank))

    def _handle(self, mail: dict[str, Any]) -> None:
        if wrong := {name: value for name, value in mail.items() if name in NOTE and type(value) is not NOTE[name]}:
            raise TypeError(f"a note with {wrong}")
        if "sender" in mail and mail["sender"] not in self.others:
            raise ValueError(f"a note from {mail['sender']}")
        match mail["kind"]:
            case "note":
                self.inbox.put(Received(mail["sender"], mail["header"], []))
            case "ping":
                answer = {"kind": "answer", "sender": self.rank, "number": mail["number"]}
                self._post(mail["sender"], mail["to"], json.dumps(answer))
            case "answer":
                with self._changed:
                    if mail["number"] in self._answers:  # else it is late
                        self._answers[mail["number"]].add(mail["sender"])
                        self._changed.notify_all()
            case "connect":
                sender = mail["sender"]
                self._receivers[sender] = ReceiverThread(
                    sender,
                    partial(self._accept, sender, mail["to"], mail["generation"]),
                    self.inbox,
                    self.send_timeout,
                    self._receivers.get(sender),
                )
                self._receivers[sender].start()
            case "accept":
                if accepted := self._accepted.get(mail["generation"]):
                    accepted.put(mail["name"])
            case "stop":
                pass  # the network is closed
            case unknown:
                raise ValueError(f"a control message of unknown kind {unknown!r}")
