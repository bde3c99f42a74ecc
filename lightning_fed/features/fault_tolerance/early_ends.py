"""A rank that ends an epoch or its fit early tells the others, which would otherwise wait for it forever."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from lightning_fed._lightning import Trainer, rank_zero_warn
from lightning_fed._lightning.patches import Patches
from lightning_fed.features.fault_tolerance.network.peers import Peers
from lightning_fed.federation.checkpoints.stopped_fits import is_stopping
from lightning_fed.federation.federation import Federation


class EarlyEnds:
    """The notices precede all hooks, since sites meet in those."""

    def __init__(self, federation: Federation, trainer: Trainer, patches: Patches) -> None:
        self._federation, self._trainer, self._has_interrupted = federation, trainer, False
        patches.wrap(trainer.fit_loop.epoch_loop, "on_advance_end", self._end_batch)
        patches.wrap(trainer.fit_loop, "on_advance_end", self._end_epoch)
        patches.wrap(trainer.fit_loop, "on_run_end", self._end_fit)

    def _end_batch(self, end: Callable[..., None], *args: Any) -> None:
        self._end_epoch(end, *args) if is_stopping(self._trainer) else end(*args)

    def _end_epoch(self, end: Callable[..., None], *args: Any) -> None:
        if self._federation.joint_index and (peers := self._federation.peers) is not None:
            self._has_interrupted = True
            peers.stops.interrupt(self._federation.round)
        end(*args)

    def _end_fit(self, end: Callable[[], None]) -> None:
        peers, is_early = self._federation.peers, self._has_interrupted or is_stopping(self._trainer)
        if is_early and peers is not None and not peers.is_stopped:
            peers.stops.announce(self._federation.round, self._trainer.current_epoch)
        end()

    def must_follow(self, peers: Peers) -> bool:
        """At the end of an epoch: whether this rank would go on, although another has stopped."""
        if missing := peers.stops.before_round(self._federation.round - 1):
            rank_zero_warn(
                f"should_stop was set only on {peers.names(missing)}, or a limit was reached there first, so the last "
                "round lacks its clients. Use max_epochs, EarlyStopping, or a condition that holds on all ranks."
            )
        stopped = peers.stops.before_epoch(self._trainer.current_epoch + 1)
        return peers.is_stopped or (bool(stopped) and not is_stopping(self._trainer))
