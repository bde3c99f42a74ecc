"""Connects the ranks of a Trainer call, and gives the federation its ``Ranks`` and its ``Exchange``."""

from __future__ import annotations

import atexit
import signal
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from lightning_fed._interrupts import interruptible
from lightning_fed._lightning import TrainerFn
from lightning_fed.features.fault_tolerance.network.exchange import ElasticExchange
from lightning_fed.features.fault_tolerance.network.peers import ElasticRanks, Peers
from lightning_fed.features.sites.exchange import SiteExchange
from lightning_fed.features.sites.failures import watch_sites
from lightning_fed.features.sites.groups import SiteStart
from lightning_fed.features.sites.progress import SiteProgress
from lightning_fed.features.sites.store.addresses import gloo_listening_at
from lightning_fed.features.sites.store.secret import secret_of_run
from lightning_fed.features.sites.subgroups import site_groups
from lightning_fed.federation.checks.settings import check_transport
from lightning_fed.federation.exchange.collective import CollectiveExchange
from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.federation.exchange.loopback import LoopbackExchange
from lightning_fed.federation.exchange.process_groups import destroy_groups, federation_groups
from lightning_fed.federation.exchange.ranks import Ranks
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.launch.agreement import SAME_PROGRAM, agree_on_seed, program_facts, require_agreement
from lightning_fed.federation.launch.ray_workers import worker_context
from lightning_fed.federation.plan.layout import Layout


class Connection:
    """Chooses the transport for a strategy: none, a process group, groups of sites, or fault-tolerant peers."""

    def __init__(self, strategy: Any) -> None:
        self.strategy, self.rank, self.world_size = strategy, strategy.global_rank, strategy.world_size
        self.federation: Federation = strategy.federation
        self.device: torch.device = strategy.root_device
        self.timeout: timedelta = strategy._timeout

    def open(self, init_process_group: Callable[[], None]) -> None:
        """Connect; the argument is ``DDPStrategy``'s way to do so. A single rank has its group from the launcher."""
        federation, layout = self.federation, self.strategy.layout
        known = federation.exchange if federation.is_set_up else None
        if self.world_size == 1:
            federation.ranks = Ranks(device=self.device)
            if known is None or known.layout != layout:
                federation.exchange = LoopbackExchange(layout)
            return
        check_transport()
        if (self.strategy.min_sites or 0) > layout.num_hosts:
            raise ValueError(
                f"min_sites={self.strategy.min_sites} exceeds the {layout.num_hosts} of this run. Lower it."
            )
        if layout.site_ranks:
            federation.extensions.append(SiteProgress(federation))
        if self.strategy.is_elastic:
            self._meet_peers(layout)
        elif layout.site_ranks:
            self._meet_sites(layout, known)
        else:
            self._meet_ranks(layout, known, init_process_group)

    def site_start(self) -> SiteStart:
        return SiteStart(
            self.strategy.cluster_environment, self.strategy.num_processes, self.strategy.start_timeout, self.timeout
        )

    def _agree(self) -> None:
        """Compare the settings, before any collective call that depends on them."""
        trainer = self.strategy.lightning_module.trainer
        require_agreement(self.federation, "settings", program_facts(self.strategy, trainer), SAME_PROGRAM)
        agree_on_seed(self.federation)

    def _new_ranks(self, layout: Layout) -> Ranks:
        """The ranks of the default process group, compared, and with the machine of each."""
        ranks = self.federation.ranks = Ranks(self.rank, self.world_size, self.device)
        ranks.site_of = [*map(layout.host_of_rank, range(self.world_size))] if layout.site_ranks else ()
        self._agree()
        if worker_context() is None:  # Ray merges the folders of all workers into one checkpoint
            first_of_site = ranks.site_of.index(ranks.site_of[self.rank]) if ranks.are_sites else 0
            ranks.machine_of = ranks.gather_plain(max(self.rank - self.strategy.local_rank, first_of_site))
        return ranks

    def _meet_ranks(self, layout: Layout, known: Exchange | None, init_process_group: Callable[[], None]) -> None:
        starts_group = not dist.is_initialized()
        with interruptible(lambda: self.strategy.launcher and self.strategy.launcher.kill(signal.SIGTERM)):
            init_process_group()
        if starts_group and ":nccl" in dist.get_backend():  # Lightning does this only for the plain name "nccl"
            atexit.register(destroy_groups)
        ranks = self._new_ranks(layout)
        hosts, ranks.replicas = federation_groups(layout, self.device, self.timeout)
        if isinstance(known, CollectiveExchange) and known.layout == layout:
            known.group = hosts  # a new one, if the user destroyed the old
            return
        self.federation.exchange = CollectiveExchange(
            layout, layout.host_of_rank(self.rank), hosts, device=self.device, timeout=self.timeout
        )

    def _meet_sites(self, layout: Layout, known: Exchange | None) -> None:
        """Sites communicate over gloo or a hub, which work across any network and between CPUs and GPUs."""
        site_of = [*map(layout.host_of_rank, range(self.world_size))]
        address = self.site_start().join_all(site_of)
        watch_sites(self.rank, site_of, self.timeout.total_seconds())
        ranks = self._new_ranks(layout)
        with gloo_listening_at(address):
            first_ranks, own = site_groups(layout, self.strategy._get_process_group_backend(), self.timeout)
        ranks.divide_into_sites(site_of, own)
        if not (isinstance(known, SiteExchange) and known.layout == layout):
            known = self.federation.exchange = self._exchange_class()(
                layout, site_of[self.rank], first_ranks, ranks.site
            )
        known.connect(first_ranks, ranks, secret_of_run() if self.federation.policy.secure_aggregation else b"")

    def _exchange_class(self) -> type[SiteExchange]:
        if not self.federation.policy.secure_aggregation:
            return SiteExchange
        from lightning_fed.features.hub_transport.masked_exchange import MaskedExchange  # needs the extra `hub`

        return MaskedExchange

    def _meet_peers(self, layout: Layout) -> None:
        """Only a fit needs peers, since evaluation exchanges no models."""
        federation, host = self.federation, layout.host_of_rank(self.rank)
        if not isinstance(federation.ranks, ElasticRanks):
            federation.ranks = ElasticRanks(self.rank, self.world_size, self.device)
            federation.exchange = LoopbackExchange(layout, host)  # to evaluate alone
        if layout.site_ranks:
            group = self.site_start().join_site(layout.ranks_of(host), self.strategy._get_process_group_backend())
            federation.ranks.divide_into_sites([*map(layout.host_of_rank, range(self.world_size))], group)
        if self.strategy.lightning_module.trainer.state.fn != TrainerFn.FITTING:
            return
        federation.has_met_peers = False
        if federation.ranks.site.is_global_zero:
            federation.ranks.peers = peers = Peers(
                host,
                layout.num_hosts,
                self.strategy.ping_timeout,
                self.timeout.total_seconds(),
                start_timeout=self.strategy.start_timeout,
                minimum=self.strategy.min_sites,
                global_rank=self.rank if layout.site_ranks else None,
            )
            exchange = ElasticExchange(layout, peers)
            exchange.count_on(federation.exchange)
            federation.exchange = exchange
        self._agree()
