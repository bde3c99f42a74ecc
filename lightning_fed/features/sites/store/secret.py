"""What keeps strangers out of an elastic federation: a secret of the run, which signs all that ranks act on.

Whoever reaches the store's port can read and write there, and connect to ranks. What is not signed with the secret is
ignored and counted. Without a secret nothing is signed. docs/guides/security.md has the threat model.
"""

from __future__ import annotations

import hashlib
import hmac
import itertools
import json
import logging
import os
import secrets
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch.distributed as dist

from lightning_fed.checks import first_line

SECRET_VARIABLE, SECRET_FILE_VARIABLE = "LIGHTNING_FED_SECRET", "LIGHTNING_FED_SECRET_FILE"
SHORTEST_SECRET = 16  # characters
SIGNATURE = 64  # characters of a SHA-256 in hexadecimals
# Notes of a rank arrive almost in the order of their numbers: one that is so much older than the newest is a copy.
LATEST_NOTE = 1000
# Of whose notes the numbers are known, the latest to appear: each start of a rank is one more.
MOST_PROCESSES = 10_000
# Of restarts, links or signs of life in one fit.
MOST_COUNT = 2**31 - 1

logger = logging.getLogger(__name__)


def secret_of_run() -> bytes:
    """The secret that the environment holds or names a file of; empty if there is none.

    Raises:
        ValueError: if it is short, or given twice.
    """
    secret, path = os.environ.get(SECRET_VARIABLE, ""), os.environ.get(SECRET_FILE_VARIABLE, "")
    if secret and path:
        raise ValueError(f"both {SECRET_VARIABLE} and {SECRET_FILE_VARIABLE} are set: leave one out.")
    source = f"the file that {SECRET_FILE_VARIABLE} names" if path else SECRET_VARIABLE
    try:
        secret = (Path(path).read_text() if path else secret).strip()
    except UnicodeDecodeError:
        raise ValueError(f"{source} is not valid text. Generate a secret with `openssl rand -hex 32`.") from None
    except OSError as error:
        # Not its name, which may be a secret in the wrong variable.
        raise ValueError(f"the file that {SECRET_FILE_VARIABLE} names cannot be read: {error.strerror}.") from None
    if (secret or path) and len(secret) < SHORTEST_SECRET:
        raise ValueError(
            f"{source} holds {len(secret)} characters, which is too short for a secret. Use {SHORTEST_SECRET} or "
            "more, for example from `openssl rand -hex 32`."
        )
    return secret.encode()


def drawn_secret() -> dict[str, str]:
    """What to add to the environment of ranks that share a machine: a new secret, if they have none yet."""
    return {} if secret_of_run() else {SECRET_VARIABLE: secrets.token_hex(32)}


class Signatures:
    """Signs with the secret of the run, and refuses what is not signed.

    Args:
        secret: as :func:`secret_of_run` returns it.
        fit: its name; what another one has signed does not count in this one.

    Attributes:
        refused: how much was not signed, or was a copy of what had come before.
    """

    def __init__(self, secret: bytes, fit: str) -> None:
        self._secret, self._fit = secret, fit
        self.refused = 0
        self._process, self._numbers = secrets.token_hex(8), itertools.count()
        self._seen: dict[bytes, set[int]] = {}

    def sign(self, text: bytes, place: str) -> bytes:
        """A text with its signature, which counts in one place alone."""
        return self._signature(text, place) + text

    def open(self, signed: bytes, place: str) -> bytes | None:
        """The text without its signature; None if that is not right."""
        if not self._secret:
            return signed
        signature, text = signed[:SIGNATURE], signed[SIGNATURE:]
        if hmac.compare_digest(signature, self._signature(text, place)):
            return text
        self.refuse(f"not signed with the secret of the run: {place}")
        return None

    def refuse(self, why: str) -> None:
        """Count something that was ignored, and warn of the first."""
        self.refused += 1
        (logger.debug if self.refused > 1 else logger.warning)(
            "ignored data that may come from an unauthenticated peer: %s", why
        )

    def sign_note(self, text: str, place: str) -> bytes:
        """The same for a note that counts once."""
        return self.sign(f"{self._process} {next(self._numbers)} {text}".encode(), place)

    def open_note(self, signed: bytes, place: str) -> bytes | None:
        """The note; None if it is not signed, or has come before."""
        if (text := self.open(signed, place)) is None:
            return None
        process, number, note = text.split(b" ", 2)
        seen, mine = self._seen.setdefault(process, set()), int(number)
        if len(self._seen) > MOST_PROCESSES:
            del self._seen[next(iter(self._seen))]
        newest = max(seen, default=mine)
        if mine in seen or mine < newest - LATEST_NOTE:
            self.refuse(f"a replayed control message: {place}")
            return None
        seen.add(mine)
        if len(seen) > 2 * LATEST_NOTE:
            seen -= {old for old in seen if old < newest - LATEST_NOTE}
        return note

    def digest(self, parts: Iterable[Any]) -> bytes:
        """What a signed text says of the bytes that follow it; empty without a secret."""
        if not self._secret:
            return b""
        digest = hashlib.sha256()
        for part in parts:
            digest.update(part)
        return digest.hexdigest().encode()

    def _signature(self, text: bytes, place: str) -> bytes:
        if not self._secret:
            return b""
        whole = b"%s\0%s\0%s" % (self._fit.encode(), place.encode(), text)
        return hmac.digest(self._secret, whole, "sha256").hex().encode()


def integer(lowest: int, highest: float) -> Callable[[Any], int]:
    """How to read an integer from a range, both ends included; what it returns raises ValueError for anything else."""

    def read(value: Any) -> int:
        if type(value) is not int or not lowest <= value <= highest:
            raise ValueError(f"{value!r} is not an integer from {lowest} to {highest}")
        return value

    return read


def flag(value: Any) -> bool:
    """Reads what is either there or not.

    Raises:
        ValueError: for anything else.
    """
    if value is not True:
        raise ValueError(f"{value!r} is not True")
    return True


@contextmanager
def asking_store() -> Iterator[None]:
    """What happens inside needs the store, and an error says so if that is gone.

    Raises:
        RuntimeError: naming the way out.
    """
    try:
        yield
    except dist.DistError as error:
        raise RuntimeError(
            "the store of the federation is gone, so ranks cannot connect. Restart all ranks with ckpt_path "
            f"(docs/guides/fault-tolerance.md). Cause: {first_line(error)}"
        ) from error


class SignedStore:
    """What ranks agree on in the store: small values and counters. Nothing here waits for somebody else.

    Counters are not signed: nothing but waiting depends on them.

    Args:
        client: of the store.
        signatures: of this fit.

    Attributes:
        client: the same, for what needs no care.
    """

    def __init__(self, client: dist.Store, signatures: Signatures) -> None:
        self.client: Any = client  # which takes bytes as well, whatever its stub says
        self._signatures = signatures
        self._counts: dict[str, bytes] = {}

    def clone(self) -> SignedStore:
        """The same with a connection of its own."""
        return SignedStore(self.client.clone(), self._signatures)

    def require_equal_secret(self, rank: int) -> None:
        """Refuse to take part with another secret than the other ranks.

        Raises:
            ValueError: naming the way out.
        """
        mine = self._signatures.sign(b"secret", "secret")
        if self.client.compare_set("secret", b"", mine or b"none") != (mine or b"none"):
            raise ValueError(
                f"The other ranks use a different secret than rank or site {rank}. Set {SECRET_VARIABLE} (or "
                f"{SECRET_FILE_VARIABLE}) to the same value on all machines, or on none."
            )

    def value[T](self, key: str, read: Callable[[Any], T], *, owner: int | None = None) -> SharedValue[T]:
        """One of the values. All ranks have the same secret, so the owner cannot be enforced."""
        return SharedValue(self.client, self._signatures, key, read)

    def seal(self, place: str, value: Any) -> Any:
        """The value itself, since ranks have no keys of their own."""
        return value

    def unseal(self, rank: int, place: str, sealed: Any) -> Any:
        """Inverse of :meth:`seal`."""
        return sealed

    @asking_store()
    def add(self, key: str, amount: int) -> int:
        """Count; returns the sum. What is no count is ignored, and replaced by the last one that this rank has seen."""
        # The store would close the connection of whoever adds to something else than a number.
        last = self._counts.get(key, b"0")
        while not _is_count(found := self.client.compare_set(key, b"", last)):
            self._signatures.refuse(f"no count: {key}")
            self.client.compare_set(key, found, last)
        total: int = self.client.add(key, amount) if amount else int(found)
        self._counts[key] = str(total).encode()
        return total


class SharedValue[T]:
    """One value in the store, as JSON, that any rank may read and change.

    What is not signed there, or what no rank writes, is ignored and counted; then this rank puts back what it has last
    seen. So it does with a value that was deleted.

    Args:
        client: of the store.
        signatures: of this fit.
        key: in the store.
        read: makes the value of what JSON holds; raises TypeError or ValueError if that is none.
    """

    def __init__(self, client: Any, signatures: Signatures, key: str, read: Callable[[Any], T]) -> None:
        self._client, self._signatures, self._key, self._read = client, signatures, key, read
        self._last = b""

    def get(self) -> T | None:
        """The present one; None if there has been none."""
        return self._compare_set(b"", b"")

    @asking_store()
    def set(self, value: T) -> None:
        """Write one, whatever is there."""
        self._last = self._text(value)
        self._client.set(self._key, self._last)

    def compare_set(self, expected: T | None, desired: T) -> T:
        """Write one if the present one is as expected (None: there is none); returns the one that is there then."""
        present = self._compare_set(b"" if expected is None else self._text(expected), self._text(desired))
        assert present is not None
        return present

    def _text(self, value: T) -> bytes:
        return self._signatures.sign(json.dumps(value).encode(), self._key)

    @asking_store()
    def _compare_set(self, expected: bytes, desired: bytes) -> T | None:
        while (found := self._client.compare_set(self._key, expected, desired)) or self._last:
            try:
                if (text := self._signatures.open(found, self._key)) is not None:
                    value = self._read(json.loads(text))
                    self._last = found
                    return value
            except (RecursionError, TypeError, ValueError) as error:
                self._signatures.refuse(f"an invalid value of {self._key}: {error}")
            self._client.compare_set(self._key, found, self._last)
        return None


def _is_count(text: bytes) -> bool:
    return len(text) <= len(str(MOST_COUNT)) and text.isdigit() and int(text) <= MOST_COUNT
