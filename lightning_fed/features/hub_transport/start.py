"""Connects a site's ranks to those of the other sites through the hub, without fault tolerance."""

from __future__ import annotations

import json
import math
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import torch.distributed as dist

from lightning_fed.features.hub_transport.backend.group import hub_group
from lightning_fed.features.hub_transport.backend.local_links import link_ranks
from lightning_fed.features.hub_transport.backend.rendezvous import meet_sites
from lightning_fed.features.hub_transport.backend.router import Gateway, Router
from lightning_fed.hub.membership import report_status

RUN_FILE_VARIABLE = "LIGHTNING_FED_RUN_FILE"  # in which the launcher finds the run that its site has joined


def connect_ranks(
    rank: int, ranks: range, site_of: Sequence[int], store: dist.Store, start_timeout: float, timeout: float
) -> Router:
    """This rank's router, once all sites have started; ``ranks`` and ``store`` are those of its site."""
    from lightning_fed.hub.connection import shared_connection  # needs the extra

    links = link_ranks(store, rank, ranks) if len(ranks) > 1 else {}
    if rank != ranks.start:
        router = Router(rank, site_of, links, timeout)
        router.receive("started", [ranks.start], math.inf)
        return router
    report_status(state="starting")
    try:
        connection = shared_connection(start_timeout)
        run = meet_sites(connection, start_timeout)
    except Exception as error:
        router = Router(rank, site_of, links, timeout)
        router.cause = str(error)
        router.close()
        raise
    connection.timeout = timeout
    if path := os.environ.get(RUN_FILE_VARIABLE):
        sessions = [run.sessions.get(site, connection.session) for site in range(len(connection.roster.sites))]
        with suppress(FileNotFoundError):  # the launcher has ended
            Path(path).write_text(json.dumps([run.channel, sessions]), encoding="utf-8")
    router = Gateway(connection, run, site_of, links, timeout)
    router.send("started", ranks[1:], "start", b"")
    return router


@contextmanager
def unlimited_barrier() -> Iterator[None]:
    """Replaces Lightning's barrier around ``prepare_data``, which would connect all ranks over gloo."""
    yield
    if (group := hub_group()) is not None:
        collective = group.collective("barrier")
        collective.timeout = math.inf
        collective.barrier()
