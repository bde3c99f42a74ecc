"""With shared data, the leader reports for all ranks. This gives it their part, or warns that it lacks it."""

from __future__ import annotations

import warnings
from collections import Counter, deque
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from itertools import chain
from math import inf, isclose
from typing import Any, cast

from lightning_fed._lightning import ModelCheckpoint, Trainer, rank_zero_warn
from lightning_fed._lightning.patches import Patches
from lightning_fed.features.fault_tolerance.consensus import SharedDataConsensus
from lightning_fed.features.fault_tolerance.extension import FaultTolerance
from lightning_fed.features.fault_tolerance.leaders_metrics import LeadersMetrics
from lightning_fed.features.fault_tolerance.leaders_results import results_of, take_results
from lightning_fed.features.fault_tolerance.network.epoch_reports import EpochReport
from lightning_fed.federation.checkpoints.folders import saving_callbacks
from lightning_fed.federation.clients.logs import Logs
from lightning_fed.federation.steps.client_rates import rates_of
from lightning_fed.federation.steps.idle_ranks import numbers_in
from lightning_fed.federation.steps.local_step import LocalStep

CHANGE = "a hook's change of "


class SharedData(FaultTolerance):
    """The extension for ranks that are not sites."""

    def setup(self, trainer: Trainer, patches: Patches) -> None:
        super().setup(trainer, patches)
        self._trainer, self._saved_step = trainer, 0
        self._common: dict[str, float] = {}
        self._rounds, self._unset = 0, Counter[str]()  # in this epoch, and how many began without each layer's flag
        self._earlier = deque[EpochReport](maxlen=2)  # this rank's, for others' reports that come late
        LeadersMetrics(trainer, patches)
        for callback in saving_callbacks(trainer):
            patches.wrap(callback, "on_train_batch_end", partial(self._save_by_steps, callback))
        if (evaluate := self.federation.policy.evaluate) != "consensus":
            rank_zero_warn(
                f"With on_peer_loss='drop', evaluate={evaluate!r} scores only the leader's clients. To score all, "
                "use on_peer_loss='raise' or data='own'."
            )

    def start_training(self, local: LocalStep, stack: ExitStack) -> None:
        self._local, self._applied = local, self.federation.position.applied_rates
        self._consensus.watch_hooks()

    @property
    def _consensus(self) -> SharedDataConsensus:
        return cast(SharedDataConsensus, self.federation.consensus)

    def _validates(self) -> bool:
        return self._is_current() and self.federation.ranks.is_global_zero

    def _is_validation_due(self, is_due: Callable[[Any], bool], data_fetcher: Any) -> bool:
        """The leader's mean needs the clients of all ranks, also within a round."""
        if self._validates():
            return is_due(data_fetcher)
        if hasattr(self._trainer, "val_check_interval") and is_due(data_fetcher):  # which a time interval does not set
            self._contribute()
        return False

    def _save_by_steps(self, callback: ModelCheckpoint, hook: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        step, every = self._trainer.global_step, callback._every_n_train_steps
        if every and step % every == 0 and step != self._saved_step:
            self._saved_step = step
            self._contribute()  # on the leader too, which may then decide not to save
        hook(*args, **kwargs)

    def _contribute(self) -> None:
        strategy: Any = self._trainer.strategy
        if self._is_current() and self._consensus.is_stale:
            with strategy.fit.between_steps.engine_at_work():
                bound = self.federation.bank.bound
                self._consensus.refresh()
                if bound is not None:
                    self.federation.bank.bind_client(bound)

    def start_round(self) -> None:
        self._applied = self.federation.position.applied_rates

    def _first_rates(self) -> dict[str, float]:
        """Those of the round's first update, if code after an earlier one can have set them while a rank was idle."""
        if not (self._local.hooks_in_use or self._local.sees_ends or not self._local.module.automatic_optimization):
            return {}
        rates = chain.from_iterable(self._applied.state().get(0, ()))
        return {f"the learning rate with which group {number} began a round": x for number, x in enumerate(rates)}

    def end_batch(self) -> None:
        if self._trainer.fit_loop.epoch_loop.batch_idx == 0 and self._is_current():
            rates = enumerate(rates_of(self.federation.bank))
            self._common = {f"the learning rate of group {number}": rate for number, (_, rate) in rates}
            for number, group in enumerate(numbers_in(self.federation.bank.training.entries.hyperparameters())):
                settings = {key: value for key, value in group.items() if type(value) in (int, float) and key != "lr"}
                self._common |= {f"{key!r} of group {number}": value for key, value in settings.items()}
            self._common["global_step"] = self._trainer.global_step
        if self.federation.position.joint_batch.index == 0:  # an idle rank misses what others' steps change
            self._rounds += 1
            self._unset.update(name for name, each in self._local.module.named_modules() if not each.training)
            self._unset.update(name for name, each in self._local.module.named_parameters() if not each.requires_grad)

    def _take_flags(self) -> dict[str, float]:
        """As shares of the rounds, since a rank may leave out some."""
        rounds, unset, self._rounds, self._unset = self._rounds, self._unset, 0, Counter()
        return {f"when {name!r} is frozen or in evaluation mode": count / rounds for name, count in unset.items()}

    def end_epoch(self, trainer: Trainer) -> None:
        super().end_epoch(trainer)
        self._local.logs.publish_epoch(self._gather)
        if names := self._consensus.weight_copies or [*self.federation.bank.own.frozen()]:
            rank_zero_warn(
                f"With on_peer_loss='drop', the module shows the mean of {names[0]!r} over the leader's clients only. "
                "To average over all, keep it in persistent buffers, or use EMAWeightAveraging."
            )

    def finish(self, trainer: Trainer) -> None:
        """The others also get the leader's metrics and the paths of its checkpoints."""
        if (peers := self.federation.peers) is None:
            return super().finish(trainer)
        peers.snapshots.own_results = results_of(trainer) | self._final_state()
        super().finish(trainer)
        if not self.federation.ranks.is_global_zero:
            take_results(trainer, leaders := peers.snapshots.leaders_results)
            mine = self._final_state()
            is_ahead = mine["epochs"] > leaders.get("epochs", inf)
            if is_ahead and not isclose(mine["norm"], leaders["norm"], rel_tol=1e-6):
                warnings.warn(
                    f"With on_peer_loss='drop', rank {trainer.global_rank} has trained on while the leader decided to "
                    "stop, so its frozen or replaced layers differ. Use the leader's module, or load a checkpoint.",
                    stacklevel=1,
                )

    def _final_state(self) -> dict[str, float]:
        return {"epochs": float(self._trainer.current_epoch), "norm": float(sum(self._consensus.norms().values()))}

    def _gather(self, logs: Logs) -> list[Logs]:
        changes = {f"{CHANGE}{name!r}": norm for name, norm in self._consensus.take_changes().items()}
        changes |= self._first_rates() | self._take_flags()
        exchange, common, self._common = self._exchange, self._common and self._common | changes, {}
        mine = EpochReport(self._trainer.current_epoch, logs, {} if exchange.peers.has_returned else common)
        reports = exchange.peers.reports.gather(mine, exchange.synchronous_ranks())
        self._earlier.append(mine._replace(logs={}))
        is_double = self.federation.bank.rows.matrix.element_size() == 8
        for own in self._earlier:
            for report in reports:
                if report.epoch == own.epoch and report.common and own.common:
                    warn_of_differences(own.common, report.common, 1e-10 if is_double else 1e-5)
        return [logs, *(report.logs for report in reports)]


def warn_of_differences(mine: dict[str, float], theirs: dict[str, float], tolerance: float) -> None:
    for name in mine | theirs:
        if not (name in mine and name in theirs and isclose(mine[name], theirs[name], rel_tol=tolerance)):
            rank_zero_warn(
                f"With on_peer_loss='drop', ranks differ in {name}, and each trains with its own. Only the leader "
                "validates, and the hooks and steps of another rank see only its own clients. Derive the value from "
                "the epoch or with a scheduler, or use on_peer_loss='raise'."
            )
            return
