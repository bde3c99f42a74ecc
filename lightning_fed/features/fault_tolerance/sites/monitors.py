"""Keeps ``ModelCheckpoint`` and ``EarlyStopping`` from mistaking the outage of a site for a change in quality.

Without a site, the model may improve on the others' data at that site's expense. Scores from an outage are therefore
provisional: a callback's state is set aside when the outage begins, and restored when the site reports again.
"""

from __future__ import annotations

from collections.abc import Callable
from copy import copy
from functools import partial
from typing import Any

import torch

from lightning_fed._lightning import EarlyStopping, ModelCheckpoint, Trainer
from lightning_fed._lightning.patches import Patch, Patches
from lightning_fed.features.fault_tolerance.network.peers import ElasticRanks

RANKING = ("best_k_models", "best_model_path", "best_model_score", "kth_best_model_path", "kth_value")
PATIENCE = ("best_score", "wait_count")


class Monitors:
    """Adapts the callbacks of one fit at a fault-tolerant site."""

    def __init__(self, ranks: ElasticRanks, trainer: Trainer) -> None:
        self.ranks, self.trainer = ranks, trainer

    def install(self, patches: Patches) -> None:
        for callback in self.trainer.callbacks:  # type: ignore[attr-defined]
            if isinstance(callback, EarlyStopping):
                patches.wrap(callback, "_run_early_stopping_check", partial(self._check_stopping, callback))
            elif isinstance(callback, ModelCheckpoint) and callback.monitor:
                patches.wrap(callback, "_save_topk_checkpoint", partial(self._save_best, callback))

    def _check_stopping(self, callback: EarlyStopping, check: Callable[[Trainer], None], trainer: Trainer) -> None:
        """Every site counts, so that any can become the leader, but only the leader's decision has an effect."""
        if not self._has_score(callback.monitor):
            return
        if self._follow_outages(callback, PATIENCE):
            callback.best_score = torch.tensor(torch.inf if callback.mode == "min" else -torch.inf)
            callback.wait_count = 0
        should_stop = trainer.should_stop
        check(trainer)
        if not self.ranks.site.of_first(lambda: self.ranks.is_global_zero):
            trainer.should_stop = should_stop

    def _save_best(self, callback: ModelCheckpoint, save: Callable[..., None], trainer: Trainer, *args: Any) -> None:
        """Keep the best files from before an outage while it lasts, and delete those from the outage afterwards."""
        if not self._has_score(callback.monitor):
            return
        before = {*callback.best_k_models, *self._reserved_files(callback)}
        self._follow_outages(callback, RANKING)
        reserved = self._reserved_files(callback)
        discarded = before - reserved - callback.best_k_models.keys()
        with Patches() as patches:
            if reserved:
                protect_files(callback, reserved, patches)
            save(trainer, *args)
        linked = callback._last_checkpoint_saved if callback.save_last == "link" else ""
        for path in sorted(discarded - callback.best_k_models.keys()):
            if callback.save_top_k != -1 and callback._should_remove_checkpoint(trainer, path, linked):
                callback._remove_checkpoint(trainer, path)

    def _has_score(self, monitor: str | None) -> bool:
        """False if all sites that log the value are absent. Lightning reports a name that is missing otherwise."""
        history = self.ranks.history
        if monitor in history.coverage:
            return bool(history.coverage[monitor].present)
        return monitor in self.trainer.callback_metrics or not any(history.absent.values())

    def _follow_outages(self, callback: Any, attributes: tuple[str, ...]) -> bool:
        """Restore the state from before each outage that has ended; returns whether a new one begins."""
        coverage, outages = self.ranks.history.coverage.get(callback.monitor), self._outages(callback)
        if coverage is None:
            return False
        while outages and coverage.present.intersection(outages[-1][0]):
            vars(callback).update(outages.pop()[1])
        known = set(outages[-1][0] if outages else ())
        if coverage.absent <= known:
            return False
        outages.append((sorted(known | coverage.absent), {name: copy(getattr(callback, name)) for name in attributes}))
        return True

    def _outages(self, callback: Any) -> list[tuple[list[int], dict[str, Any]]]:
        return self.ranks.history.outages.setdefault(f"{callback.state_key} {getattr(callback, 'dirpath', '')}", [])

    def _reserved_files(self, callback: ModelCheckpoint) -> set[str]:
        return {path for _, state in self._outages(callback) for path in state["best_k_models"]}


def protect_files(callback: ModelCheckpoint, paths: set[str], patches: Patches) -> None:
    """Let a callback neither delete nor overwrite some files when it finds a better model."""

    def should_remove(original: Callable[..., bool], trainer: Trainer, previous: str, current: str) -> bool:
        return previous not in paths and original(trainer, previous, current)

    def new_path(original: Callable[..., str], metrics: Any, trainer: Trainer, replaced: str | None = None) -> str:
        with Patch(callback, "_enable_version_counter", True):
            return original(metrics, trainer, None if replaced in paths else replaced)

    patches.wrap(callback, "_should_remove_checkpoint", should_remove)
    patches.wrap(callback, "_get_metric_interpolated_filepath_name", new_path)
