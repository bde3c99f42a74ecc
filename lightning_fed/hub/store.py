"""Key-value stores on the hub. Each is a JetStream stream with one subject per key."""

from __future__ import annotations

import base64
import json
import secrets
from typing import Any, NamedTuple
from urllib.parse import quote

from lightning_fed.hub.audit import AuditLog
from lightning_fed.hub.errors import HubError
from lightning_fed.hub.link import Link

SHARED = "_shared"  # no site can have this name
MAX_VALUE_BYTES = 2**22
MAX_STORE_BYTES = 2**26
MAX_SUBJECT_LENGTH = 2048
NOT_FOUND, WRONG_REVISION, STORE_FAILED = 10037, 10071, 10077
NO_RESOURCES = (10002, 10023, 10047)


class Entry(NamedTuple):
    """A value, with the hub's time of writing in ISO format. An absent key has revision 0."""

    value: bytes | None = None
    revision: int = 0
    time: str = ""


class Store:
    """A store that all may read, and only ``owner`` may write unless it is ``SHARED``. Calls block.

    Stores that differ in ``scope`` share no keys.
    """

    def __init__(self, link: Link, owner: str, scope: str, audit: AuditLog | None = None) -> None:
        self._link, self._owner, self._scope, self._audit = link, owner, scope, audit
        self._hub = link.roster.hub.name
        # Sites import JetStream's API under a prefix, since every account has a $JS.API of its own.
        self._api = "$JS.API" if link.identity.name == self._hub else "api"

    def create(self) -> None:
        """Create the stream unless it exists. Only the hub may."""
        settings = {
            "name": self._owner,
            "subjects": [f"store.{self._owner}.>"],
            "storage": "file",
            "discard": "new",
            "max_bytes": MAX_STORE_BYTES,
            "max_msgs_per_subject": 8,  # a restarted server recognizes repeated writes by these
            "duplicate_window": 600 * 10**9,
        }
        self._call("CREATE", settings)

    def entry(self, key: str) -> Entry:
        answer = self._call("MSG.GET", {"last_by_subj": self._subject(key)}, NOT_FOUND)
        if (message := answer.get("message")) is None:
            return Entry()
        return Entry(base64.b64decode(message.get("data", "")), message["seq"], message["time"])

    def get(self, key: str) -> bytes | None:
        return self.entry(key).value

    def set(self, key: str, value: bytes) -> None:
        self._write(key, value, {})

    def compare_and_set(self, key: str, value: bytes, revision: int) -> bool:
        """Write only if the key still has this revision, and return whether it had."""
        token = secrets.token_hex(12)
        if self._write(key, value, {"Nats-Expected-Last-Subject-Sequence": str(revision), "Nats-Msg-Id": token}):
            return True
        # A request is repeated if its answer is lost. nats-server 2.9 then reports a duplicate, but 2.15 checks the
        # revision first, and refuses a write that has taken effect.
        answer = self._call("MSG.GET", {"seq": revision + 1, "next_by_subj": self._subject(key)}, NOT_FOUND)
        return token.encode() in base64.b64decode(answer.get("message", {}).get("hdrs", ""))

    def add(self, key: str, amount: int) -> int:
        """Atomically add to a counter that starts at 0, and return its new value."""
        while True:
            entry = self.entry(key)
            total = int(entry.value or 0) + amount
            if amount == 0 or self.compare_and_set(key, str(total).encode(), entry.revision):
                return total

    def delete(self, key: str) -> None:
        self._require_owner()
        self._call("PURGE", {"filter": self._subject(key)})

    def clear(self, prefix: str) -> None:
        """Delete all keys that start with ``prefix/``."""
        self._require_owner()
        self._call("PURGE", {"filter": f"{self._subject(prefix.removesuffix('/'))}.>"})

    def _require_owner(self) -> None:
        if self._owner not in (SHARED, self._link.identity.name):
            raise ValueError(f"Only {self._owner} may write to its store.")

    def _subject(self, key: str) -> str:
        parts = [quote(part).replace(".", "%2E") or "%" for part in key.split("/")]
        if len(subject := ".".join(["store", self._owner, self._scope, *parts])) > MAX_SUBJECT_LENGTH:
            raise ValueError(f"The key {key[:40]!r}... is too long for the hub's store.")
        return subject

    def _write(self, key: str, value: bytes, headers: dict[str, str]) -> bool:
        self._require_owner()
        if len(value) > MAX_VALUE_BYTES:
            raise ValueError(f"{key!r} has {len(value):,} bytes, but the hub stores at most {MAX_VALUE_BYTES:,}.")
        subject, headers = self._subject(key), {"Nats-Msg-Id": secrets.token_hex(12), **headers}
        if self._audit:
            self._audit.record(self._hub, f"store {key}", len(value))
        answer = self._request(subject, bytes(value), headers, WRONG_REVISION)
        if len(value) > 2**16:  # earlier revisions would fill the store
            self._call("PURGE", {"filter": subject, "keep": 1})
        return "error" not in answer

    def _call(self, operation: str, arguments: dict[str, Any], expected: int = 0) -> dict[str, Any]:
        data = json.dumps(arguments).encode()
        if self._audit:
            self._audit.count(self._hub, "control", len(data))
        return self._request(f"{self._api}.STREAM.{operation}.{self._owner}", data, None, expected)

    def _request(self, subject: str, data: bytes, headers: dict[str, str] | None, expected: int) -> dict[str, Any]:
        answer = self._link.run(self._link.request, subject, data, headers)
        if (error := answer.get("error")) is None or error.get("err_code") == expected:
            return answer
        if error.get("err_code") in (STORE_FAILED, *NO_RESOURCES):
            raise self._link.full(error.get("description"))
        raise HubError(f"The hub's storage failed ({error.get('description')}). See the hub's log.")
