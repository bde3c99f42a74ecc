"""The format of the messages between ranks that communicate through a hub."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import NamedTuple

Buffer = bytes | bytearray | memoryview

CLOSED = "closed"  # the key of a sender's last frame, whose payload is the cause
LENGTH_BYTES = 4
ALIGNMENT = 16  # of the payload, so that tensors can be read in place


class Frame(NamedTuple):
    """A message for some ranks of one site.

    Attributes:
        key: identifies the operation.
        source: the sender's global rank.
        targets: the receivers' global ranks.
        kind: what the audit log calls it.
        payload: a view into the received buffer.
    """

    key: str
    source: int
    targets: list[int]
    kind: str
    payload: memoryview


def pack(key: str, source: int, targets: Sequence[int], payload: Buffer, kind: str = "") -> bytearray:
    """Serialize a frame; this copies the payload."""
    header = json.dumps([key, source, [*targets], kind]).encode()
    header += b" " * (-(LENGTH_BYTES + len(header)) % ALIGNMENT)
    return bytearray().join([len(header).to_bytes(LENGTH_BYTES, "big"), header, payload])


def unpack(content: bytearray) -> Frame:
    """The inverse of :func:`pack`. Raises ValueError for anything else."""
    end = LENGTH_BYTES + int.from_bytes(content[:LENGTH_BYTES], "big")
    match json.loads(content[LENGTH_BYTES:end]):
        case [str(key), int(source), list(targets), str(kind)] if all(isinstance(rank, int) for rank in targets):
            return Frame(key, source, targets, kind, memoryview(content)[end:])
    raise ValueError("invalid header")
