"""Names the site that has caused a failure, without fault tolerance."""

from __future__ import annotations

import itertools
import threading
from collections.abc import Sequence
from contextlib import suppress

import torch.distributed as dist

from lightning_fed.features.sites.heartbeats import Heartbeats
from lightning_fed.features.sites.ranks import SiteRanks
from lightning_fed.features.sites.waiting import names_of, timeout_message
from lightning_fed.federation.exchange.ranks import Ranks
from lightning_fed.federation.exchange.waiting import activity

FAILURE_KEY = "lightning_fed/first failure"
STORE_SECONDS = 10.0
STORE_IS_GONE = "The store does not answer, so the site that hosts it (usually site 0) has ended or is unreachable."

_calls = itertools.count()
_heartbeats: list[Heartbeats] = []  # at most one, since it belongs to the default process group


def watch_sites(rank: int, site_of: Sequence[int], timeout: float) -> None:
    """Begin a Trainer call. The program has recovered from any earlier failure."""
    stop_watching()
    activity.has_failed = False
    store = dist.PrefixStore(f"call {next(_calls)}", dist.distributed_c10d._get_default_store())
    _heartbeats.append(Heartbeats(rank, site_of, store, timeout))


def stop_watching() -> None:
    while _heartbeats:
        _heartbeats.pop().stop()


def name_failed_site(ranks: Ranks, exception: BaseException) -> None:
    """Tell the other sites that this one has failed, or add the cause to a connection error of gloo."""
    if not (dist.is_initialized() and _heartbeats):
        return
    store, heartbeats, causes = _heartbeats[0].store, _heartbeats[0], [STORE_IS_GONE]
    is_connection_error = isinstance(exception, RuntimeError) and "gloo" in str(exception).lower()

    def ask() -> None:
        with suppress(RuntimeError):  # the store may have ended with its host
            cause = "" if is_connection_error else failure_of(ranks, exception)
            if not (cause or store.check([FAILURE_KEY])):
                cause = diagnose(heartbeats, exception)
            causes.append(store.compare_set(FAILURE_KEY, "", cause).decode())  # the first cause leads to all others

    asking = threading.Thread(target=ask, name="failed site", daemon=True)  # a frozen store never answers
    asking.start()
    asking.join(STORE_SECONDS)
    if is_connection_error and causes[-1]:
        exception.args = (f"{causes[-1]} Then this rank lost the connection: {exception}",)


def diagnose(heartbeats: Heartbeats, error: BaseException) -> str:
    """Why gloo has raised; empty if that is unknown."""
    if heartbeats.awaited and "timed out" in str(error).lower():
        return timeout_message(heartbeats.awaited, heartbeats.timeout)
    sites = heartbeats.await_silent()
    return f"{names_of(sites)} has ended or is unreachable; see its output." if sites else ""


def failure_of(ranks: Ranks, exception: BaseException) -> str:
    """What other sites learn of an exception."""
    return f"{ranks.name(ranks.global_rank)} has failed with {SiteRanks.describe(exception)}"
