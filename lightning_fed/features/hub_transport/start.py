"""Connects a site's ranks to those of the other sites through the hub, without fault tolerance."""

from __future__ import annotations

import json
import math
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import torch.distributed as dist

from lightning_fed.features.hub_transport.backend.group import hub_group, init_hub_group
from lightning_fed.features.hub_transport.backend.local_links import link_ranks
from lightning_fed.features.hub_transport.backend.rendezvous import meet_sites
from lightning_fed.features.hub_transport.backend.router import Gateway, Router
from lightning_fed.features.sites.failures import failure_of
from lightning_fed.features.sites.groups import SiteStart, leave_group_unless, register_group
from lightning_fed.federation.exchange.process_groups import destroy_groups
from lightning_fed.federation.exchange.ranks import Ranks
from lightning_fed.federation.exchange.waiting import activity
from lightning_fed.hub.membership import RUN_FILE_VARIABLE, current_membership, report_status


class HubStart(SiteStart):
    """The roster lists the sites, and the hub connects them."""

    def site_ranks(self, num_clients: int | None, ranks_per_client: int) -> tuple[int, ...]:
        membership = current_membership()
        assert membership is not None
        return tuple(site.ranks for site in membership.roster.sites)

    def join_all(self, site_of: list[int]) -> str:
        leave_group_unless(range(self.world_size))
        self._join_through_hub(site_of)
        return "127.0.0.1"

    def _join_through_hub(self, site_of: list[int]) -> None:
        if (group := hub_group()) is not None:
            if not group.router.is_closed:
                return
            destroy_groups()  # the program tries again after a lost connection
        if dist.is_initialized():
            raise ValueError(
                "With --roster the strategy creates the default process group, but there already is one. Remove the "
                "call of torch.distributed.init_process_group."
            )
        first = site_of.index(site_of[self.rank])
        ranks = range(first, first + site_of.count(site_of[self.rank]))
        store = self._meet_site(ranks) if len(ranks) > 1 else dist.HashStore()
        router = connect_ranks(self.rank, ranks, site_of, store, self.seconds, self.timeout.total_seconds())
        init_hub_group(router, store)
        register_group(range(self.world_size))

    def watch(self, site_of: list[int]) -> None:
        activity.has_failed = False
        if (group := hub_group()) is not None:
            group.router.cause, group.router.timeout = "", self.timeout.total_seconds()

    @staticmethod
    def report_failure(ranks: Ranks, exception: BaseException) -> None:
        if (group := hub_group()) is not None:
            group.router.cause = group.router.cause or failure_of(ranks, exception)

    def require_store(self) -> None:
        """The hub has one."""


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
