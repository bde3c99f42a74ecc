"""The values of a fault-tolerant fit in the hub's shared store.

A site signs the values that only it may write. They are not in its own store, because they must outlive its process
and only the site itself could delete them there.
"""

from __future__ import annotations

import json
import threading
from collections.abc import Callable
from typing import Any

from lightning_fed.hub.connection import Connection
from lightning_fed.hub.errors import HubError
from lightning_fed.hub.identity import verify


class HubStore:
    """A thread-safe ``Store``. ``refuse`` reports invalid values."""

    def __init__(self, connection: Connection, prefix: str, refuse: Callable[[str], None]) -> None:
        self.connection, self.prefix, self.refuse = connection, prefix, refuse
        self._values: dict[str, HubValue[Any]] = {}

    def value[T](self, key: str, read: Callable[[Any], T], *, owner: int | None = None) -> HubValue[T]:
        return self._values.setdefault(key, HubValue(self, key, read, owner))

    def add(self, key: str, amount: int) -> int:
        return self.connection.store.add(f"{self.prefix}/{key}", amount)

    def clone(self) -> HubStore:
        return self

    def seal(self, place: str, value: Any) -> Any:
        return [value, self.connection.membership.identity.sign(self._statement(place, value)).hex()]

    def unseal(self, rank: int, place: str, sealed: Any) -> Any:
        (value, signature), sites = sealed, self.connection.roster.sites
        if rank not in range(len(sites)):
            raise ValueError(f"the roster has no site {rank}")
        if not verify(sites[rank].certificate, bytes.fromhex(signature), self._statement(place, value)):
            raise ValueError(f"it is not signed by {sites[rank].name}")
        return value

    def _statement(self, place: str, value: Any) -> bytes:
        return json.dumps(["lightning_fed stored value", self.prefix, place, value]).encode()


class HubValue[T]:
    """One value. It remembers the last valid revision, which saves a round trip and stands in for invalid ones."""

    def __init__(self, store: HubStore, key: str, read: Callable[[Any], T], owner: int | None) -> None:
        self._store, self._key, self._read, self._owner = store, key, read, owner
        self._remote, self._path = store.connection.store, f"{store.prefix}/{key}"
        self._text: str | None = None
        self._revision = 0
        self._lock = threading.Lock()

    def get(self) -> T | None:
        with self._lock:
            self._fetch()
            return None if self._text is None else self._read(json.loads(self._text))

    def set(self, value: T) -> None:
        self._remote.set(self._path, self._encode(value))

    def compare_set(self, expected: T | None, desired: T) -> T:
        replaceable = (None,) if expected is None else (None, json.dumps(expected))
        with self._lock:
            if self._text not in replaceable or self._revision < 0:
                self._fetch()
            while self._text in replaceable:
                if self._remote.compare_and_set(self._path, self._encode(desired), self._revision):
                    self._text, self._revision = json.dumps(desired), -1  # the new revision is not known
                    break
                self._fetch()
            assert self._text is not None
            return self._read(json.loads(self._text))

    def _encode(self, value: T) -> bytes:
        return json.dumps(value if self._owner is None else self._store.seal(self._key, value)).encode()

    def _fetch(self) -> None:
        entry = self._remote.entry(self._path)
        if entry.revision == self._revision:
            return
        if entry.value is None:
            raise HubError(
                "The hub no longer has the state of this run: its storage was emptied, or the other sites started a "
                "new run while this one was disconnected. Restart this site with ckpt_path."
            )
        self._revision = entry.revision
        try:
            value = json.loads(entry.value)
            if self._owner is not None:
                value = self._store.unseal(self._owner, self._key, value)
            self._read(value)
            self._text = json.dumps(value)
        except (RecursionError, TypeError, ValueError) as error:
            self._store.refuse(f"an invalid value of {self._key}: {error}")
