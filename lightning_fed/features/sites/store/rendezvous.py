"""Ranks meet in the store before they form a process group, so that an error can name those that are missing."""

from __future__ import annotations

import hashlib
import json
import secrets
import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from lightning_fed.features.sites.store.secret import Signatures, secret_of_run

POLL_SECONDS = 0.05


@dataclass
class Rendezvous:
    """Which ranks have met.

    Attributes:
        token: the same on all ranks that have answered, and new at each start; a prefix for their keys.
        machines: the first rank of each rank's machine, as far as it is known.
        missing: the ranks that have not answered.
        strangers: the ranks whose secret differs from this one's.
    """

    token: str
    machines: dict[int, int]
    missing: list[int]
    strangers: list[int]


def rendezvous(
    store: Any, name: str, rank: int, ranks: Sequence[int], machine: int, seconds: float, *, live: bool = True
) -> Rendezvous:
    """Wait until some ranks have started.

    Each rank enters a random word, and then a hash of all words that it sees. A store may hold the entries of an
    earlier start, but these never have a hash that includes this rank's word.

    Args:
        store: a client of the store.
        name: of the rendezvous, the same on all its ranks.
        rank: this one.
        ranks: all that take part.
        machine: the first rank of this machine.
        seconds: how long to wait.
        live: whether ranks must answer now; else an earlier entry counts too.
    """
    word, signatures = secrets.token_hex(8), Signatures(secret_of_run(), name)
    keys = {other: f"lightning_fed/roll call/{name}/{other}" for other in ranks}  # as earlier releases name them
    mine = {"word": word, "proof": signatures.sign(b"", word).decode(), "machine": machine, "token": ""}
    deadline = time.monotonic() + seconds
    while True:
        store.set(keys[rank], json.dumps(mine))
        entries = {other: entry for other, key in keys.items() if (entry := read_entry(store, key, mine))}
        token = hashlib.sha256(json.dumps([entry["word"] for entry in entries.values()]).encode()).hexdigest()[:16]
        missing = [other for other in ranks if other not in entries or (live and entries[other]["token"] != token)]
        if not missing or (mine["token"] == token and time.monotonic() > deadline):
            break
        if mine["token"] == token:
            time.sleep(POLL_SECONDS)
        mine["token"] = token
    answers = {other: entry for other, entry in entries.items() if other not in missing}
    strangers = [
        other for other, each in answers.items() if each["proof"].encode() != signatures.sign(b"", each["word"])
    ]
    return Rendezvous(token, {other: entry["machine"] for other, entry in answers.items()}, missing, strangers)


def read_entry(store: Any, key: str, like: dict[str, Any]) -> dict[str, Any]:
    """A rank's entry; empty if there is none of the right form."""
    try:
        entry = json.loads(store.get(key)) if store.check([key]) else {}
        return dict(entry) if all(type(entry[name]) is type(value) for name, value in like.items()) else {}
    except (KeyError, RecursionError, TypeError, ValueError):
        return {}
