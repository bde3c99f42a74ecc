"""Fault-tolerant sites end a fit together, so that one that has missed the last round gets the final model."""

from __future__ import annotations

import os
import warnings
from collections.abc import Callable
from typing import Any

from lightning_fed._lightning import Trainer
from lightning_fed._lightning.patches import Patches
from lightning_fed.features.fault_tolerance.network.meetings import END_OF_FIT
from lightning_fed.federation.checkpoints.folders import saving_callbacks
from lightning_fed.federation.federation import Federation
from lightning_fed.hub.membership import site_name


class FitEnd:
    """Adapts the loops of one fit."""

    def __init__(self, federation: Federation, trainer: Trainer) -> None:
        self.federation, self.ranks, self.trainer = federation, federation.ranks, trainer
        self._finished: set[int] = set()  # the sites that have met at the end

    def install(self, patches: Patches) -> None:
        loop = self.trainer.fit_loop
        patches.wrap(loop, "run", self._run)
        patches.wrap(loop, "on_advance_end", self._end_epoch)
        patches.wrap(loop.epoch_loop.val_loop, "on_run_end", self._end_validation)
        if (peers := self.federation.peers) is not None:
            used, allowed = (int(os.getenv(f"TORCHELASTIC_{name}", "0")) for name in ("RESTART_COUNT", "MAX_RESTARTS"))
            peers.publish("restarts", used < allowed)

    def meet(self) -> None:
        """Wait for the sites that are catching up, and warn if the best checkpoints differ."""
        self.ranks.site.of_first(self._await_failed_sites)
        mine = [os.path.basename(each.best_model_path) for each in saving_callbacks(self.trainer) if each.monitor]
        sites = self.ranks.gather_sites("best", mine)
        self._finished = {*sites}
        if any(theirs != mine for theirs in sites.values()):
            named = {site_name(site): files for site, files in sites.items()}
            warnings.warn(
                f"The sites' best checkpoints differ ({named}), so ckpt_path='best' loads different models. Either a "
                "site has missed rounds, or the monitored value is a step value, which is each site's own.",
                stacklevel=2,
            )

    def _await_failed_sites(self) -> None:
        """Give sites ``start_timeout`` to return if they failed in the last epoch, or if a launcher restarts them."""
        federation, peers = self.federation, self.federation.peers
        assert peers is not None
        peers.open_evaluations()
        peers.meetings.advance(federation.round, END_OF_FIT)
        if not peers.is_stopped and (failed := peers.meetings.failed_sites()):
            restarts, last_epoch = peers.published("restarts"), federation.round - federation.sampler.rounds_per_epoch
            expected = [site for site, round in failed.items() if round >= last_epoch or restarts.get(site)]
            peers.meetings.await_return(expected, peers.start_timeout)

    def _run(self, run: Callable[[], None]) -> None:
        federation, loop, peers = self.federation, self.trainer.fit_loop, self.federation.peers
        loop.setup_data()  # meets the other sites, and fetches their state
        is_over = self.ranks.site.of_first(lambda: peers is not None and peers.survivors.is_over)
        if loop.skip:
            if federation.ranks.has_met_peers and not is_over:
                self._serve_final_model()
        elif is_over and federation.position.first_round <= federation.round:
            warnings.warn(
                "The other sites have finished the fit, so this site keeps the model that it started with. To get the "
                "final model, start all sites again with ckpt_path='last'.",
                stacklevel=2,
            )
        else:
            run()

    def _serve_final_model(self) -> None:
        """Lightning would return at once from a finished fit, although other sites may still need its result."""
        extensions = self.federation.extensions
        for extension in reversed(extensions):
            extension.end_training(self.trainer)
        peers = self.federation.peers
        leader = self.ranks.site.of_first(lambda: None if peers is None else peers.survivors.leader)
        if len(self._finished) > 1 and leader in self._finished:
            for extension in extensions:
                extension.finish(self.trainer)

    def _end_epoch(self, end: Callable[[], None]) -> None:
        end()
        self._stop_together()

    def _end_validation(self, end: Callable[[], Any]) -> Any:
        results = end()
        if not (self.trainer.sanity_checking or self.trainer.is_last_batch):
            self._stop_together()
        return results

    def _stop_together(self) -> None:
        if any(self.ranks.gather_sites("stop", bool(self.trainer.should_stop)).values()):
            self.trainer.should_stop = True
