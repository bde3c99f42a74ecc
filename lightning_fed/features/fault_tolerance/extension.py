"""The extension for ``on_peer_loss="drop"``: the ranks that are running go on, and one of them leads."""

from __future__ import annotations

import warnings
from collections.abc import Callable
from functools import partial
from typing import Any

import torch

from lightning_fed._lightning import EarlyStopping, ModelCheckpoint, Trainer
from lightning_fed._lightning.patches import Patches
from lightning_fed.features.fault_tolerance.catching_up import (
    adopt_model,
    adopt_state,
    final_model,
    offer_state,
    shares_state,
    start_peers,
    state_at_start,
)
from lightning_fed.features.fault_tolerance.early_ends import EarlyEnds
from lightning_fed.features.fault_tolerance.network.exchange import ElasticExchange
from lightning_fed.features.fault_tolerance.network.meetings import END_OF_ROUND
from lightning_fed.features.fault_tolerance.network.peers import ElasticRanks, Peers
from lightning_fed.federation.extension import Extension
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.rounds.nonfinite import forget, nonfinite_error, nonfinite_slots


class FaultTolerance(Extension):
    """Only the leader stops early, validates and saves; sites do the latter two themselves, unless catching up."""

    fixes_rows = "fault tolerance"

    def __init__(self, federation: Federation) -> None:
        self.federation = federation

    def setup(self, trainer: Trainer, patches: Patches) -> None:
        ranks, loop = self.federation.ranks, trainer.fit_loop.epoch_loop
        self._early_ends = EarlyEnds(self.federation, trainer, patches)
        patches.wrap(loop, "_should_check_val_fx", self._is_validation_due)
        for callback in trainer.callbacks:  # type: ignore[attr-defined]
            if isinstance(callback, EarlyStopping):
                patches.wrap(callback, "_should_skip_check", partial(skip_unless, self._validates))
            if isinstance(callback, ModelCheckpoint):
                patches.wrap(callback, "_should_skip_saving_checkpoint", partial(skip_unless, self._validates))
        # A rank that takes over must log beside what other leaders have logged: a CSVLogger would delete that.
        for logger in () if ranks.is_global_zero else trainer.loggers:
            if getattr(logger, "_experiment", None) is None and hasattr(logger, "_version"):
                version = f"version_{logger.version}" if isinstance(logger.version, int) else logger.version
                logger._version = f"{version}_rank_{ranks.global_rank}"

    def _is_current(self) -> bool:
        """Whether this rank has caught up with the others."""
        return self.federation.round >= self.federation.position.first_round

    def _validates(self) -> bool:
        return self._is_current()

    def _is_validation_due(self, is_due: Callable[[Any], bool], data_fetcher: Any) -> bool:
        return self._validates() and is_due(data_fetcher)

    def check_training(self, trainer: Trainer) -> None:
        if (rule := self.federation.participation).looks:
            raise ValueError(
                f"{type(rule).__name__} selects each cohort from the current training state, which can differ between "
                "ranks under fault tolerance. Use on_peer_loss='raise'."
            )
        watching = [config for config in trainer.lr_scheduler_configs if config.reduce_on_plateau]
        if watching and not self.federation.algorithm.gathers_gradients:
            raise ValueError(
                f"The scheduler {type(watching[0].scheduler).__name__} monitors {watching[0].monitor!r}, which with "
                "on_peer_loss='drop' not every rank sees in every epoch. Use a scheduler that depends only on the "
                "epoch."
            )

    def training_loader(self, data: Any, plan_rounds: Callable[[], object]) -> object:
        """With the first loader, meet the peers. A restarted rank lets its clients begin with the others' model."""
        federation, bank = self.federation, self.federation.bank
        if not federation.ranks.has_met_peers:
            offer_state(federation, federation.round)  # before the other ranks learn that this one has started
        loader = plan_rounds()
        self.federation.sampler.knows_later_rounds = False
        # A site that returns has the result of the last round that it missed, and fine-tunes it like the others.
        after_mix = (number for number, phase in enumerate(federation.phases) if phase.after_mix)
        federation.sampler.first_after_mix = next(after_mix, None)
        if federation.ranks.has_met_peers:
            return loader
        federation.ranks.has_met_peers = True
        if newest := self._with_peers(partial(start_peers, federation)):
            adopt_model(federation, newest)  # before the first round as if a hook had loaded it: `rounds/written.py`
            if federation.round or federation.joint_index:  # own parameters stay those of the checkpoint
                bank.rows.overwrite(bank.consensus[0], torch.arange(bank.rows.width) < bank.num_shared)
                bank.buffers.overwrite(bank.consensus[1])
                bank.seal()
        return loader

    def before_sampler(self) -> None:
        federation = self.federation
        if federation.ranks.has_met_peers or not shares_state(federation):
            return
        if fetched := self._with_peers(partial(state_at_start, federation)):
            adopt_state(federation, *fetched)
            federation.consensus.invalidate()
            federation.consensus.refresh()

    def takes_part(self, round: int) -> bool:
        """Not if the others have finished the round already."""
        return self._with_peers(
            lambda _: round >= self.federation.position.first_round and self._exchange.takes_part(round)
        )

    def communicate(self, mix: Callable[[], None]) -> bool:
        """On a site's first rank, whose other ranks then copy the result."""
        federation = self.federation
        if not self._is_current():
            return True
        excluded = restart_nonfinite(federation)

        def matrices() -> list[torch.Tensor]:
            return [
                federation.bank.rows.matrix,
                federation.bank.buffers.matrix,
                *federation.state.of_clients().values(),
            ]

        def mix_with(peers: Peers) -> tuple[list[torch.Tensor], int, dict[str, Any], list[int]]:
            if peers.are_sites:
                peers.meetings.advance(federation.round, END_OF_ROUND)
            peers.await_minimum()
            self._exchange.begin_round(federation.round, excluded)
            mix()
            has_missed = self._exchange.has_missed_rounds and shares_state(federation)
            if has_missed and (fetched := peers.snapshots.newest_state(after=federation.round)):
                adopt_state(federation, *fetched)
            offer_state(federation, federation.round + 1)
            return (
                matrices(),
                federation.position.first_round,
                federation.state.of_all(),
                self._exchange.sent_bytes.tolist(),
            )

        mixed, first_round, state, sent_bytes = self._with_peers(mix_with)
        if not federation.ranks.site.is_global_zero:
            for matrix, theirs in zip(matrices(), mixed):
                matrix.copy_(theirs)
            adopt_state(federation, first_round, state)
            federation.exchange.sent_bytes[:] = sent_bytes
        return True

    def end_epoch(self, trainer: Trainer) -> None:
        if self._with_peers(self._early_ends.must_follow):
            trainer.should_stop = True

    def end_training(self, trainer: Trainer) -> None:
        if (peers := self.federation.peers) is not None:
            peers.survivors.end()
            if self.federation.ranks.is_global_zero and trainer.should_stop and not peers.is_stopped:
                peers.stop()

    def finish(self, trainer: Trainer) -> None:
        """Give all ranks the leader's model."""
        federation = self.federation
        was_written = federation.bank.is_written()
        adopt_model(federation, self._with_peers(final_model))
        if not was_written:  # or a further fit would take it for what the user has written, and give it to all clients
            federation.bank.seal()

    def teardown(self) -> None:
        if isinstance(self.federation.ranks, ElasticRanks):
            self.federation.ranks.part()

    @property
    def _exchange(self) -> ElasticExchange:
        assert isinstance(self.federation.exchange, ElasticExchange)
        return self.federation.exchange

    def _with_peers[Result](self, function: Callable[[Peers], Result]) -> Result:
        """Call a function on the first rank of this site, which alone has peers; the others get its result."""
        return self.federation.ranks.site.of_first(lambda: function(self._exchange.peers))


def restart_nonfinite(federation: Federation) -> list[int]:
    """Return this rank's clients that are not finite, or raise a RuntimeError if they may not be dropped.

    They get the last consensus model, since no aggregation replaces what is personal.
    """
    bank = federation.bank
    clients = [bank.present[slot] for slot in nonfinite_slots(federation)]
    if clients and federation.policy.on_nonfinite == "raise":
        raise nonfinite_error(federation, clients)
    for client in clients:
        warnings.warn(f"round {federation.round}: client {client} is not finite and restarts.", stacklevel=1)
        parameters, buffers, _ = bank.consensus  # not finite either, if it was computed within this round
        bank.rows.matrix[bank.slot(client)].copy_(parameters.nan_to_num(0, 0, 0))
        bank.buffers.matrix[bank.slot(client)].copy_(buffers.nan_to_num(0, 0, -torch.inf))  # a mask keeps its entries
        forget(federation, client)
    return clients


def skip_unless(condition: Callable[[], bool], skips: Callable[[Trainer], bool], trainer: Trainer) -> bool:
    """Add a condition to the method by which a callback decides to do nothing."""
    return not condition() or skips(trainer)
