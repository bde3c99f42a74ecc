"""Names the site that has caused a failure, without fault tolerance."""

from __future__ import annotations

import threading
from contextlib import suppress

import torch.distributed as dist

from lightning_fed.federation.exchange.ranks import Ranks

FAILURE_KEY = "lightning_fed/first failure"


def name_failed_site(ranks: Ranks, exception: BaseException) -> None:
    """Tell the other sites that this one has failed, or add the name of one that has to a connection error."""
    if not dist.is_initialized():
        return
    store = dist.distributed_c10d._get_default_store()
    is_connection_error = isinstance(exception, RuntimeError) and "gloo" in str(exception).lower()

    def ask() -> None:
        with suppress(RuntimeError):  # the store may have ended with its host
            if not is_connection_error:
                store.compare_set(FAILURE_KEY, "", failure_of(ranks, exception))
            elif store.check([FAILURE_KEY]):
                exception.args = (f"{store.get(FAILURE_KEY).decode()} Then this rank lost the connection: {exception}",)

    asking = threading.Thread(target=ask, name="failed site", daemon=True)  # a frozen store never answers
    asking.start()
    asking.join(5.0)


def failure_of(ranks: Ranks, exception: BaseException) -> str:
    """What other sites learn of an exception: its type, but not its message, which may quote data."""
    return f"{ranks.name(ranks.global_rank)} has failed with {type(exception).__name__}; see its output."
