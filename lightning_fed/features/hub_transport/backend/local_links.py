"""Unix sockets between a site's first rank and its other ranks."""

from __future__ import annotations

import socket
import tempfile
import threading
from contextlib import suppress

import torch.distributed as dist

LENGTH_BYTES = 8
ACCEPT_SECONDS = 60.0  # the ranks have just met in the store


class LocalLink:
    """Carries whole messages. Any thread may send, and one receives."""

    def __init__(self, stream: socket.socket) -> None:
        self._stream, self._lock = stream, threading.Lock()

    def send(self, content: bytes | bytearray) -> None:
        with self._lock, suppress(OSError):  # the receiving thread reports a closed link
            self._stream.sendall(len(content).to_bytes(LENGTH_BYTES, "big"))
            self._stream.sendall(content)

    def receive(self) -> bytearray:
        """The next message. Raises OSError if the link is closed."""
        return self._read(int.from_bytes(self._read(LENGTH_BYTES), "big"))

    def close(self) -> None:
        with self._stream, suppress(OSError):
            self._stream.shutdown(socket.SHUT_RDWR)

    def _read(self, size: int) -> bytearray:
        rest = memoryview(content := bytearray(size))
        while rest:
            if not (count := self._stream.recv_into(rest)):
                raise ConnectionResetError
            rest = rest[count:]
        return content


def link_ranks(store: dist.Store, rank: int, ranks: range) -> dict[int, LocalLink]:
    """This rank's links, by the rank at the other end; collective on the ``ranks`` of one machine."""
    if rank != ranks.start:
        stream = socket.socket(socket.AF_UNIX)
        stream.connect(store.get("local socket"))
        link = LocalLink(stream)
        link.send(str(rank).encode())
        return {ranks.start: link}
    # Only this user can enter the directory. TMPDIR may be too long for a socket's path.
    with tempfile.TemporaryDirectory(dir="/tmp") as directory, socket.socket(socket.AF_UNIX) as listener:
        listener.bind(path := f"{directory}/ranks")
        listener.listen(len(ranks))
        listener.settimeout(ACCEPT_SECONDS)
        store.set("local socket", path)
        links = [LocalLink(listener.accept()[0]) for _ in ranks[1:]]
    return {int(link.receive()): link for link in links}
