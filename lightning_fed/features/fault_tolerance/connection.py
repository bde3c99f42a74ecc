"""Connects fault-tolerant ranks. Only a fit needs peers, since evaluation exchanges no models."""

from __future__ import annotations

from collections.abc import Callable
from typing import cast

from lightning_fed._lightning import Trainer, TrainerFn
from lightning_fed.features.fault_tolerance.launcher import ElasticScriptLauncher
from lightning_fed.features.fault_tolerance.network.exchange import ElasticExchange
from lightning_fed.features.fault_tolerance.network.peers import ElasticRanks, ElasticSiteRanks, Peers
from lightning_fed.features.sites.connection import SiteConnection
from lightning_fed.features.sites.progress import SiteProgress
from lightning_fed.features.sites.ranks import SiteRanks
from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.federation.exchange.loopback import LoopbackExchange
from lightning_fed.federation.launch.agreement import Facts
from lightning_fed.federation.plan.layout import Layout
from lightning_fed.federation.trainer.connection import SAVING, Connection


class PeerConnection(Connection):
    def configure_launcher(self, as_under_ddp: Callable[[], None]) -> None:
        strategy, cluster = self.strategy, self.strategy.cluster_environment
        if strategy._start_method == "popen" and cluster is not None:
            strategy._launcher = ElasticScriptLauncher(cluster, strategy.num_processes, strategy.num_nodes)
        else:
            as_under_ddp()

    def _new_ranks(self, layout: Layout, kind: type[ElasticRanks] = ElasticRanks) -> None:
        if not isinstance(self.federation.ranks, kind):
            self.federation.ranks = kind(self.rank, self.world_size, self.device)
            self.federation.exchange = LoopbackExchange(layout, layout.host_of_rank(self.rank))  # to evaluate alone

    def _meet(self, layout: Layout, known: Exchange | None, init_process_group: Callable[[], None]) -> None:
        self._new_ranks(layout)
        if self.strategy._connected_module.trainer.state.fn != TrainerFn.FITTING:
            return
        ranks = self.federation.ranks
        ranks.has_met_peers = False
        if ranks.site.is_global_zero:
            ranks.peers = Peers(
                layout.host_of_rank(self.rank),
                layout.num_hosts,
                self.strategy.ping_timeout,
                self.timeout.total_seconds(),
                start_timeout=self.strategy.start_timeout,
                minimum=self.strategy.min_sites,
                global_rank=self.rank if ranks.are_sites else None,
            )
            exchange = ElasticExchange(layout, ranks.peers)
            exchange.count_on(self.federation.exchange)
            self.federation.exchange = exchange
        self._agree()

    def _facts(self, trainer: Trainer) -> Facts:
        return super()._facts(trainer) | {SAVING: None, "EarlyStopping": None}  # they make no collective calls


class PeerSiteConnection(PeerConnection, SiteConnection):
    def find_layout(self) -> None:
        self._start.require_store()
        super().find_layout()

    def _new_ranks(self, layout: Layout, kind: type[ElasticRanks] = ElasticSiteRanks) -> None:
        self.federation.extensions.append(SiteProgress(self.federation))
        super()._new_ranks(layout, kind)
        site_of = self.federation.ranks.site_of = [*map(layout.host_of_rank, range(self.world_size))]
        groups = self._start.join_site(layout.ranks_of(site_of[self.rank]), self.strategy._get_process_group_backend())
        cast(SiteRanks, self.federation.ranks).divide_into_sites(site_of, groups)
