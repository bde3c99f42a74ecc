"""The extension for sites that may fail."""

from __future__ import annotations

import warnings
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, cast

from lightning_fed._lightning import Trainer, TrainerFn
from lightning_fed._lightning.patches import Patches
from lightning_fed.features.fault_tolerance.network.evaluations import current_evaluations
from lightning_fed.features.fault_tolerance.network.peers import ElasticRanks
from lightning_fed.features.fault_tolerance.sites.fast_forward import FastForward
from lightning_fed.features.fault_tolerance.sites.fit_end import FitEnd
from lightning_fed.features.fault_tolerance.sites.monitors import Monitors
from lightning_fed.features.sites.changes.matching import SITES_KEY, copied_checkpoint
from lightning_fed.features.sites.extension import Sites
from lightning_fed.features.sites.failures import failure_of
from lightning_fed.features.sites.folders import folder_of_site
from lightning_fed.features.sites.report_history import HISTORY_KEY, ReportHistory
from lightning_fed.federation.checkpoints.durable_files import path_of
from lightning_fed.federation.checkpoints.folders import saves
from lightning_fed.federation.checkpoints.manifest import KEY
from lightning_fed.federation.trainer.rank_settings import RankSettings
from lightning_fed.hub.membership import site_name


class FaultTolerantSites(Sites):
    """Sites with ``on_peer_loss="drop"``, which cannot rely on collective calls with the others."""

    _has_failed = False

    def setup(self, trainer: Trainer, patches: Patches) -> None:
        if trainer.evaluating:
            self._meet_for_evaluation(trainer)
        super().setup(trainer, patches)
        if trainer.state.fn != TrainerFn.FITTING:
            return
        if not trainer.global_step:
            self._ranks.history = ReportHistory()
        Monitors(self._ranks, trainer).install(patches)
        self._end = FitEnd(self.federation, trainer)
        self._end.install(patches)
        self._fast_forward = FastForward(self.federation, trainer)
        patches.wrap(trainer.fit_loop, "run", self._fast_forward.run)

    def on_load_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        saved = checkpoint.get(HISTORY_KEY, {})
        is_valid = saved.get("sites") == self._names
        self._ranks.history = ReportHistory(saved["latest"], saved["outages"]) if is_valid else ReportHistory()
        if self.federation.peers is not None:
            self._fast_forward.offer(checkpoint, checkpoint[SITES_KEY]["longest"])
            if directory := checkpoint[KEY].get("directory"):
                site, name = self.federation.exchange.host, f"owner of {directory} {checkpoint[SITES_KEY]['origin']}"
                if (first := self.federation.peers.first_to_publish(name, site)[1]) != site:
                    raise copied_checkpoint(first, site)

    def training_loader(self, data: Any, plan_rounds: Callable[[], object]) -> object:
        federation = self.federation
        is_first, loader = not federation.ranks.has_met_peers, plan_rounds()
        if not is_first:
            return loader
        is_personal = federation.policy.own_parameters or federation.algorithm.extra_models
        if is_personal and federation.position.first_round and not (federation.round or federation.joint_index):
            warnings.warn(
                f"{site_name(federation.exchange.host)} joins in round {federation.position.first_round} without a "
                "checkpoint, so its personal model is untrained. If it has taken part before, restart it with its "
                "ckpt_path.",
                stacklevel=2,
            )
        self._fast_forward.skip_rounds()
        return loader

    def on_save_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        history = self._ranks.history
        checkpoint[HISTORY_KEY] = {"sites": self._names, "latest": history.latest, "outages": history.outages}

    def end_training(self, trainer: Trainer) -> None:
        self._end.meet()

    def teardown(self) -> None:
        ranks = self.federation.ranks
        if isinstance(ranks, ElasticRanks) and ranks.evaluations is not None:
            ranks.evaluations.end(self._has_failed)
            ranks.evaluations = None
        super().teardown()

    @property
    def _ranks(self) -> ElasticRanks:
        assert isinstance(self.federation.ranks, ElasticRanks)
        return self.federation.ranks

    @property
    def _names(self) -> list[str]:
        return [*map(site_name, range(self.federation.layout.num_hosts))]

    def _meet_for_evaluation(self, trainer: Trainer) -> None:
        evaluations = current_evaluations()
        if evaluations is not None and evaluations.network.num_ranks == self.federation.layout.num_hosts:
            strategy = cast(RankSettings, trainer.strategy)
            self._ranks.evaluations = evaluations
            evaluations.begin("test" if trainer.testing else "validate", strategy.start_timeout)

    def _report_failure(self, exception: BaseException) -> None:
        self._has_failed = True
        if (peers := self.federation.peers) is not None and not peers.has_started:
            with suppress(RuntimeError):  # the store may be gone
                peers.object_to(failure_of(self.federation.ranks, exception))

    def _keep_own_folder(self, setup: Any, trainer: Trainer, *args: Any, **kwargs: Any) -> None:
        setup(trainer, *args, **kwargs)
        if saves(callback := setup.__self__):
            claim = partial(folder_of_site, path_of(callback.dirpath), self.federation.exchange.host, claims=True)
            callback.dirpath = self.federation.ranks.site.of_first(lambda: str(claim()))
