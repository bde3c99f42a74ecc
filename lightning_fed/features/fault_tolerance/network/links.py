"""Links between two ranks that may fail: a gloo group of two for each direction.

A timeout or a death breaks every connection of a gloo group, so no two links share one. What travels is JSON and
tensors; nothing that comes from another rank is ever unpickled.
"""

from __future__ import annotations

import hashlib
import itertools
import json
import math
import os
import queue
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from functools import cache
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from lightning_fed.features.sites.store.addresses import INTERFACE_VARIABLE
from lightning_fed.features.sites.store.secret import Signatures
from lightning_fed.federation.exchange.process_groups import FOREVER

SENDER, RECEIVER = 0, 1  # the ranks within a link's group
DATA, ACKNOWLEDGEMENT, CLOSING = 0, 1, 2  # the tags of what a link carries
SHORTEST = 0.001  # seconds; gloo takes zero for "no timeout"
GLOOS_PATIENCE = 5  # times its timeout, which it waits until a connection is made
# Of a rank's clients together: as a rule their numbers of samples.
MOST_WEIGHT = 1e18
LONGEST_HEADER = 16 * 2**20  # bytes
CHECKSUM = hashlib.sha256().digest_size
SMALLEST_TENSOR = 1024  # bytes that one takes at least, whatever it holds
DTYPES = {
    str(dtype).removeprefix("torch."): dtype
    for dtype in (
        torch.float16,
        torch.bfloat16,
        torch.float32,
        torch.float64,
        torch.int64,
        torch.uint8,
        torch.bool,
    )
}


@dataclass
class Received:
    """A message from another rank.

    Attributes:
        sender: the rank that sent it.
        header: what it says, as JSON can.
        tensors: on the CPU; none with a note.
    """

    sender: int
    header: dict[str, Any]
    tensors: list[Tensor]


@dataclass
class PeerLost:
    """A link to or from a rank broke: it died, or did not take a message in time. It may come back.

    Attributes:
        rank: the peer; the own rank if the store is gone, after which no note can arrive and no link be made.
    """

    rank: int


Inbox = queue.SimpleQueue[Received | PeerLost]


@dataclass
class Parcel:
    """A message ready for a link.

    Attributes:
        text: header and kinds of tensors in JSON, uint8.
        tensors: contiguous copies on the CPU.
    """

    text: Tensor
    tensors: list[Tensor]

    @property
    def num_bytes(self) -> int:
        """Bytes of the tensors."""
        return sum(tensor.nbytes for tensor in self.tensors)


def pack(header: dict[str, Any], tensors: Sequence[Tensor]) -> Parcel:
    """Copy a message, so that the caller may change its tensors afterwards.

    Raises:
        TypeError: if the header is not a JSON object, or a tensor is of a kind that links do not carry.
    """
    kinds = []
    for tensor in tensors:
        if (name := str(tensor.dtype).removeprefix("torch.")) not in DTYPES:
            raise TypeError(f"A tensor of {tensor.dtype} cannot be sent. Use one of {', '.join(DTYPES)}.")
        kinds.append([name, list(tensor.shape)])
    if not isinstance(header, dict):
        raise TypeError(f"a header must be a JSON-serializable dict, not {type(header).__name__}.")
    text = bytearray(json.dumps({"header": header, "tensors": kinds}).encode())
    copies = [torch.empty(tensor.shape, dtype=tensor.dtype).copy_(tensor.detach()) for tensor in tensors]
    return Parcel(torch.frombuffer(text, dtype=torch.uint8), copies)


def unpack(text: bytes, most_bytes: float) -> tuple[dict[str, Any], list[Tensor]]:
    """The header and the still empty tensors that a parcel's text announces.

    Args:
        text: as :func:`pack` has made it.
        most_bytes: that the tensors may have together.

    Raises:
        ValueError: if the text is anything else.
    """
    try:
        message = json.loads(text)
        header, kinds = message["header"], message["tensors"]
        if not isinstance(header, dict):
            raise TypeError(f"a header of type {type(header).__name__}")
        if not all(type(size) is int and size >= 0 for _, shape in kinds for size in shape):
            raise TypeError("invalid tensor shapes")
        sizes = [max(math.prod(shape) * DTYPES[name].itemsize, SMALLEST_TENSOR) for name, shape in kinds]
        if sum(sizes) > most_bytes:
            raise ValueError(f"{sum(sizes)} bytes of tensors exceed the limit of {most_bytes}")
        return header, [torch.empty(shape, dtype=DTYPES[name]) for name, shape in kinds]
    except (ValueError, KeyError, TypeError, RuntimeError) as error:
        raise ValueError(f"refused a malformed message: {error}") from error


def are_counts(values: Any, number: int) -> bool:
    """Whether something is a list of so many counts."""
    return (
        isinstance(values, list)
        and len(values) == number
        and all(type(value) is int and 0 <= value <= MOST_WEIGHT for value in values)
    )


class AddressStore(dist.Store):
    """Where the two sides of a link read each other's address.

    Gloo takes whatever it reads for an address, and the process dies of what is none. So each is signed, and has a
    checksum also where there is no secret.

    Args:
        client: of the store, for this link alone.
        signatures: of the fit.
        name: of the link.
    """

    def __init__(self, client: dist.Store, signatures: Signatures, name: str) -> None:
        super().__init__()
        self._client: Any = client  # which takes bytes as well, whatever its stub says
        self._signatures, self._name = signatures, name

    def set(self, key: str, value: Any) -> None:
        """Tell an address."""
        self._client.set(key, self._signatures.sign(hashlib.sha256(value).digest() + value, self._place(key)))

    def get(self, key: str) -> bytes:
        """Wait for an address.

        Raises:
            ConnectionError: if what comes is none.
        """
        text = self._signatures.open(self._client.get(key), self._place(key)) or b""
        checksum, value = text[:CHECKSUM], text[CHECKSUM:]
        if hashlib.sha256(value).digest() != checksum:
            self._signatures.refuse(f"no address: {key}")
            raise ConnectionError(f"the store has no address under {key}")
        return value

    def wait(self, keys: list[str], *timeout: timedelta) -> None:
        """Wait until there is something, as long as the client does: gloo is given less time."""
        self._client.wait(keys)

    def _place(self, key: str) -> str:
        return f"address/{self._name}/{key}"


class Link:
    """One direction between two ranks. Both construct it at the same time.

    Args:
        store: a store of this link alone, on a connection of its own.
        side: ``SENDER`` or ``RECEIVER``.
        timeout: seconds in which a connection is made, once the other side has told its address.
        signatures: of the fit.
        name: of this link alone.
        most_bytes: tells how many bytes of tensors a message may have.
        address: at which this side listens.

    Raises:
        ConnectionError: if a stranger has written where its address should be.
        RuntimeError: if the other side did not come in time.
    """

    def __init__(
        self,
        store: dist.Store,
        side: int,
        timeout: float,
        signatures: Signatures,
        name: str,
        most_bytes: Callable[[], float],
        address: str = "127.0.0.1",
    ) -> None:
        self._signatures, self._name, self._most_bytes = signatures, name, most_bytes
        self._messages = itertools.count()
        gloo: Any = dist.ProcessGroupGloo  # whose stub lacks most of it
        options = gloo._Options()
        options._timeout = timedelta(seconds=timeout / GLOOS_PATIENCE)
        options._devices = [_device(address)]
        options._threads = 1  # they run collectives, of which there are none
        self._group = gloo(AddressStore(store, signatures, name), side, 2, options)
        self._other = 1 - side

    def send(self, parcel: Parcel, timeout: float) -> None:
        """Send a message and wait until the other side has all of it.

        Args:
            parcel: the message.
            timeout: seconds.

        Raises:
            RuntimeError: if the other side is dead or too slow; the link is then broken.
        """
        deadline = time.monotonic() + timeout
        # Of an answer to each message, because a send succeeds as soon as its bytes lie in this machine's buffers.
        answer = self._group.recv([torch.empty(1, dtype=torch.uint8)], self._other, ACKNOWLEDGEMENT)
        tensors = [_bytes_of(tensor) for tensor in parcel.tensors]
        whole = self._digest(tensors) + parcel.text.numpy().tobytes()
        text = torch.frombuffer(bytearray(self._signatures.sign(whole, self._next_place())), dtype=torch.uint8)
        parts = [torch.tensor([len(text)]), text, *tensors]
        works = [self._group.send([part], self._other, DATA) for part in parts if part.numel()]
        _wait([*works, answer], deadline)

    def receive(self, timeout: float) -> tuple[dict[str, Any], list[Tensor]]:
        """Wait, for ever if need be, for a message to begin; returns its header and tensors.

        Args:
            timeout: seconds from the beginning of the message to its end.

        Raises:
            RuntimeError: if the link broke.
            ValueError: if what came is not a message.
        """
        length = torch.empty(1, dtype=torch.int64)
        self._group.recv([length], self._other, DATA).wait(FOREVER)
        deadline = time.monotonic() + timeout
        if not 0 < length.item() <= LONGEST_HEADER:
            raise ValueError(f"refused a message with a header of {length.item()} bytes.")
        text = torch.empty(int(length.item()), dtype=torch.uint8)
        _wait([self._group.recv([text], self._other, DATA)], deadline)
        whole = self._signatures.open(text.numpy().tobytes(), self._next_place())
        if whole is None:
            raise ValueError("refused a message that is not signed.")
        start = len(self._digest([]))
        header, tensors = unpack(whole[start:], self._most_bytes())
        parts = [_bytes_of(tensor) for tensor in tensors]
        _wait([self._group.recv([part], self._other, DATA) for part in parts if part.numel()], deadline)
        if self._digest(parts) != whole[:start]:
            raise ValueError("refused tensors that do not match their signature.")
        _wait([self._group.send([torch.ones(1, dtype=torch.uint8)], self._other, ACKNOWLEDGEMENT)], deadline)
        return header, tensors

    def _digest(self, tensors: Sequence[Tensor]) -> bytes:
        return self._signatures.digest(tensor.numpy() for tensor in tensors)

    def _next_place(self) -> str:
        """A message counts as the one with its number in this link, and as no other."""
        return f"link/{self._name}/{next(self._messages)}"

    def close(self) -> None:
        """Break the link, also under a thread of this rank that waits in it. May be called again."""
        # Gloo cannot abort a wait, but a timeout closes all connections of its group, here and on the other side.
        with suppress(RuntimeError):
            _wait([self._group.recv([torch.empty(1, dtype=torch.uint8)], self._other, CLOSING)], time.monotonic())


@cache
def _device(address: str) -> Any:
    """What all links of this process share: a network interface and the thread that serves it."""
    gloo: Any = dist.ProcessGroupGloo
    if interface := os.environ.get(INTERFACE_VARIABLE, "").split(",")[0]:  # as in an ordinary process group
        return gloo.create_device(interface=interface)
    return gloo.create_device(hostname=address)


def _bytes_of(tensor: Tensor) -> Tensor:
    return tensor.reshape(-1).view(torch.uint8)


def _wait(works: Sequence[dist.Work], deadline: float) -> None:
    for work in works:
        work.wait(timedelta(seconds=max(deadline - time.monotonic(), SHORTEST)))
