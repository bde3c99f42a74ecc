"""Sites communicate over gloo or a hub, which work across any network and between CPUs and GPUs."""

from __future__ import annotations

from collections.abc import Callable
from pickle import UnpicklingError
from typing import Any

from lightning_fed._lightning import Trainer
from lightning_fed.features.sites.exchange import SiteExchange
from lightning_fed.features.sites.groups import SiteStart
from lightning_fed.features.sites.progress import SiteProgress
from lightning_fed.features.sites.ranks import SiteRanks
from lightning_fed.features.sites.store.addresses import gloo_listening_at
from lightning_fed.features.sites.store.secret import secret_of_run
from lightning_fed.features.sites.subgroups import site_groups
from lightning_fed.federation.exchange.exchange import Exchange
from lightning_fed.federation.launch.agreement import Facts
from lightning_fed.federation.plan.layout import Layout
from lightning_fed.federation.trainer.connection import Connection


class SiteConnection(Connection):
    @property
    def _start(self) -> SiteStart:
        strategy, kind = self.strategy, self.federation.class_for(SiteStart)
        assert strategy.cluster_environment is not None
        return kind(strategy.cluster_environment, strategy.num_processes, strategy.start_timeout, self.timeout)

    def find_layout(self) -> None:
        if self.world_size > 1 and not (strategy := self.strategy)._site_ranks:
            strategy.set_world_ranks()
            strategy._site_ranks = self._start.site_ranks(strategy._num_clients, strategy.ranks_per_client)

    def _meet(self, layout: Layout, known: Exchange | None, init_process_group: Callable[[], None]) -> None:
        federation, ranks = self.federation, SiteRanks(self.rank, self.world_size, self.device)
        federation.extensions.append(SiteProgress(federation))
        site_of = ranks.site_of = [*map(layout.host_of_rank, range(self.world_size))]
        address = self._start.join_all(site_of)
        self._start.watch(site_of)
        self._use(ranks, site_of.index(site := site_of[self.rank]))
        with gloo_listening_at(address):
            first_ranks, own = site_groups(layout, self.strategy._get_process_group_backend(), self.timeout)
        ranks.divide_into_sites(site_of, own)
        if not (isinstance(known, SiteExchange) and known.layout == layout):
            known = federation.exchange = federation.class_for(SiteExchange)(layout, site, first_ranks, ranks.site)
        known.connect(first_ranks, ranks, secret_of_run() if federation.policy.secure_aggregation else b"")

    def _facts(self, trainer: Trainer) -> Facts:
        return super()._facts(trainer) | {"validation": None}  # a site may lack validation data

    def broadcast(self, value: Any, source: int, pickled: Callable[..., Any]) -> Any:
        try:
            return next(iter(self._send([value], source)), value)
        except UnpicklingError:
            raise ValueError(
                "With data='own', broadcast sends only tensors, paths and plain Python values, because unpickling "
                "other objects could run another site's code. Convert the object to a dict or a list."
            ) from None
