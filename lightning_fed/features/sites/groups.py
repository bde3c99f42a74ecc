"""Which ranks form a site, and the process groups of sites with their own data."""

from __future__ import annotations

import atexit
import os
from collections import Counter
from datetime import timedelta
from typing import Any
from weakref import WeakKeyDictionary

import torch.distributed as dist
from torch.distributed.constants import default_pg_timeout

from lightning_fed._lightning import ClusterEnvironment
from lightning_fed.features.sites.failures import name_failed_site, watch_sites
from lightning_fed.features.sites.sizes import parse_sites
from lightning_fed.features.sites.store.addresses import gloo_listening_at, is_loopback, own_address, route_to
from lightning_fed.features.sites.store.rendezvous import Rendezvous, rendezvous
from lightning_fed.features.sites.store.secret import SECRET_VARIABLE
from lightning_fed.features.sites.store.store import connect_store, required_store_address, store_address
from lightning_fed.features.sites.subgroups import SiteGroups, groups_of_single_site
from lightning_fed.federation.exchange.process_groups import destroy_groups
from lightning_fed.federation.exchange.ranks import Ranks
from lightning_fed.federation.launch.environment import SITES_VARIABLE

# The global ranks of each default process group made here: those of all sites or, with fault tolerance, of one.
_members: WeakKeyDictionary[dist.ProcessGroup, range] = WeakKeyDictionary()


class SiteStart:
    """Brings the ranks of all sites together, once per process.

    Args:
        cluster: tells this rank's place.
        local_size: the number of ranks on this machine.
        seconds: how long to wait for the other ranks to start.
        timeout: of the process groups.
    """

    def __init__(self, cluster: ClusterEnvironment, local_size: int, seconds: float, timeout: timedelta) -> None:
        self.cluster, self.local_size, self.seconds, self.timeout = cluster, local_size, seconds, timeout
        self.rank, self.world_size = cluster.global_rank(), cluster.world_size()
        self.machine = self.rank - cluster.local_rank()
        self.address = store_address()

    def site_ranks(self, num_clients: int | None, ranks_per_client: int) -> tuple[int, ...]:
        """The number of ranks of each site: on several machines a machine is a site, on one machine a rank is.

        Raises:
            ConnectionError: if the machines differ in size, and one has not started.
        """
        if declared := os.environ.get(SITES_VARIABLE):
            return parse_sites(declared)
        by_machine = ranks_per_client == self.local_size if ranks_per_client > 1 else num_clients != self.world_size
        if self.local_size == self.world_size or not by_machine:
            return (ranks_per_client,) * (self.world_size // ranks_per_client)
        equal = (self.local_size,) * (self.world_size // self.local_size)
        if self.address is None:
            return equal
        met = self._meet("machines", range(self.world_size), live=False)
        if not met.missing:
            return tuple(Counter(met.machines.values()).values())
        if sum(equal) != self.world_size or any(m != rank - rank % self.local_size for rank, m in met.machines.items()):
            raise self._absence([f"rank {rank}" for rank in met.missing])
        return equal

    def join_all(self, site_of: list[int]) -> str | None:
        """Make all ranks the default process group; returns the address at which this rank's gloo groups listen.

        Raises:
            ConnectionError: naming the sites that have not started.
            ValueError: naming the sites that have another secret.
        """
        leave_group_unless(range(self.world_size))
        if self.address is None:
            host = self.cluster.main_address
            mine = None if is_loopback(address := route_to(host)[0]) else address
            if not dist.is_initialized():
                url = f"tcp://{f'[{host}]' if ':' in host else host}:{self.cluster.main_port}"
                self._initialize("gloo", mine, range(self.world_size), self.timeout, init_method=url)
            return mine
        store = self._connect()
        own_address(self.address[0], store)
        if not dist.is_initialized():
            met = self._meet("all", range(self.world_size))
            if met.missing:
                raise self._absence([f"site {site}" for site in sorted({site_of[rank] for rank in met.missing})])
            if met.strangers:
                others = ", ".join(f"site {site}" for site in sorted({site_of[rank] for rank in met.strangers}))
                raise ValueError(
                    f"{others} and site {site_of[self.rank]} use a different secret. Set {SECRET_VARIABLE} to the same "
                    "value at all sites."
                )
            prefixed, mine = dist.PrefixStore(met.token, store), own_address(self.address[0], store)
            self._initialize("gloo", mine, range(self.world_size), self.timeout, store=prefixed)
        return own_address(self.address[0], store)

    def watch(self, site_of: list[int]) -> None:
        """Begin a Trainer call, in which a failure is traced to its site."""
        watch_sites(self.rank, site_of, self.timeout.total_seconds())

    @staticmethod
    def report_failure(ranks: Ranks, exception: BaseException) -> None:
        name_failed_site(ranks, exception)

    def require_store(self) -> None:
        """Fault tolerance needs one that outlives the ranks."""
        required_store_address()

    def join_site(self, ranks: range, backend: str) -> SiteGroups | None:
        """With fault tolerance: make the ranks of this site the default process group; None for a single rank.

        Raises:
            ConnectionError: naming the ranks that have not started.
            ValueError: if the program has made a default process group of other ranks.
        """
        leave_group_unless(ranks)
        if len(ranks) == 1:
            return None
        if dist.is_initialized() and dist.get_world_size() != len(ranks):
            raise ValueError(
                f"on_peer_loss='drop' needs a default process group of this site's {len(ranks)} ranks, but there is "
                f"one of {dist.get_world_size()}. Call torch.distributed.destroy_process_group() before the fit."
            )
        # With fault tolerance `timeout` may be seconds, but the first rank alone connects, logs and saves.
        timeout = max(self.timeout, default_pg_timeout) + timedelta(seconds=self.seconds)
        mine = "127.0.0.1" if len(ranks) <= self.local_size else None
        if not dist.is_initialized():
            assert self.address is not None
            store = self._meet_site(ranks)
            mine = mine or own_address(self.address[0], self._connect())
            self._initialize(backend, mine, ranks, timeout, store=store)
        with gloo_listening_at(mine):
            return groups_of_single_site(timeout)

    def _meet_site(self, ranks: range) -> dist.Store:
        """Wait for the ranks of this site; returns a store without the keys of their earlier starts."""
        met = self._meet(f"site of rank {ranks.start}", ranks, at_least=60.0)
        if met.missing:
            raise self._absence([f"rank {rank}" for rank in met.missing])
        return dist.PrefixStore(met.token, self._connect())

    def _connect(self) -> dist.TCPStore:
        assert self.address is not None
        try:
            return connect_store(*self.address, max(self.seconds, 5.0))
        except ConnectionError as error:
            raise ConnectionError(f"rank {self.rank} of site {self.cluster.node_rank()}: {error}") from None

    def _meet(self, name: str, ranks: range, live: bool = True, at_least: float = 0.0) -> Rendezvous:
        name = f"{name} of {self.world_size}"
        return rendezvous(self._connect(), name, self.rank, ranks, self.machine, max(self.seconds, at_least), live=live)

    def _absence(self, names: list[str]) -> ConnectionError:
        return ConnectionError(
            f"{', '.join(names)} did not start within start_timeout={self.seconds:g} s. Check its output and its store "
            "address, and that all sites have the same data, on_peer_loss and number of ranks; or raise start_timeout."
        )

    def _initialize(self, backend: str, address: str | None, ranks: range, timeout: timedelta, **where: Any) -> None:
        with gloo_listening_at(address):
            rank = ranks.index(self.rank)
            dist.init_process_group(backend, rank=rank, world_size=len(ranks), timeout=timeout, **where)
        register_group(ranks)


def register_group(ranks: range) -> None:
    assert dist.group.WORLD is not None
    _members[dist.group.WORLD] = ranks
    atexit.register(destroy_groups)


def leave_group_unless(ranks: range) -> None:
    """Destroy the default process group if an earlier fit has made it for other ranks."""
    if dist.group.WORLD is not None and _members.get(dist.group.WORLD, ranks) != ranks:
        destroy_groups()
