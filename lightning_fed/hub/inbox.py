"""The messages that a site has received but not yet read."""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable
from typing import NamedTuple


class Message(NamedTuple):
    """A message from the process ``session`` of site ``sender``. It has a ``refusal`` if it was too large to keep."""

    sender: int
    session: int
    kind: str
    payload: bytearray
    refusal: str = ""


class Inbox:
    """Thread-safe queues of messages, one per channel."""

    def __init__(self) -> None:
        self.unread_bytes: Counter[int] = Counter()
        self._queues: dict[str, list[Message]] = {}
        self._forgotten: set[str] = set()
        self._changed = threading.Condition()

    def put(self, channel: str, message: Message) -> None:
        with self._changed:
            if channel not in self._forgotten:
                self._queues.setdefault(channel, []).append(message)
                self.unread_bytes[message.sender] += len(message.payload)
                self._changed.notify_all()

    def take(self, channel: str, sender: int | None, timeout: float) -> Message | None:
        """Remove and return the oldest message of a sender, or of anyone. Returns None after the timeout."""
        with self._changed:
            return self._changed.wait_for(lambda: self._pop(channel, lambda m: sender in (None, m.sender)), timeout)

    def forget(self, channel: str) -> None:
        with self._changed:
            self._forgotten.add(channel)
            while self._pop(channel, lambda message: True):
                pass

    def drop_session(self, sender: int, session: int) -> None:
        with self._changed:
            for channel in list(self._queues):
                while self._pop(channel, lambda message: (message.sender, message.session) == (sender, session)):
                    pass

    def _pop(self, channel: str, matches: Callable[[Message], bool]) -> Message | None:
        for index, message in enumerate(queue := self._queues.get(channel, [])):
            if matches(message):
                del queue[index]
                if not queue:
                    del self._queues[channel]
                self.unread_bytes[message.sender] -= len(message.payload)
                return message
        return None
