"""Warns if what hooks log for an epoch depends on how the work is divided among ranks."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np

from lightning_fed._lightning import Trainer, rank_zero_warn
from lightning_fed._lightning.patches import Patches
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.steps.hooks_in_use import is_in_use

MAX_NAMES = 20  # in one warning


class HookLogs:
    """Compares the ranks of a site after each epoch's hooks, in a collective call."""

    def __init__(self, federation: Federation, trainer: Trainer, patches: Patches) -> None:
        self._federation, self._trainer = federation, trainer
        self._num_outputs = 0  # that training steps have collected, before the validation
        patches.wrap(trainer._logger_connector, "on_epoch_end", self._compare)
        if not is_in_use("on_train_epoch_end", trainer.lightning_module):  # where means are weighted by that number
            patches.wrap(trainer.fit_loop.epoch_loop.val_loop, "run", self._validate)

    def _validate(self, run: Callable[[], Any]) -> Any:
        self._num_outputs = self._federation.bank.own.num_results()
        return run()

    def _compare(self, publish: Callable[[], None]) -> None:
        publish()
        trainer, count, self._num_outputs = self._trainer, self._num_outputs, 0
        stage = "train" if trainer.training else "test" if trainer.testing else "validation"
        hooks = [f"on_{stage}_{moment}" for moment in ("start", "epoch_start", "batch_start", "batch_end", "epoch_end")]
        results = (each for each in (trainer._results or {}).values() if each.meta.fx in hooks and each.is_tensor)
        logged = {each.meta.name: each for each in results if each._computed is not None}
        mine = {name: float(each._computed) for name, each in logged.items()}
        metas = {name: each.meta for name, each in logged.items()}
        synced = (name for name, meta in metas.items() if count and meta.sync.should and meta.is_mean_reduction)
        means = {name: float(logged[name].value) for name in synced}
        values, parts, counts = zip(*self._federation.ranks.site.gather_plain([mine, means, count]))
        if names := [name for name in differing(values) if name in metas]:
            rank_zero_warn(
                f"{metas[names[0]].fx} logs {listed(names)}, which differs between ranks, so it covers only the first "
                "rank's data. Use a torchmetrics object, and log it or its compute(). A mean can also be logged in the "
                "step, or with sync_dist=True."
            )
        if len({*counts}) > 1 and (names := differing(parts)):
            rank_zero_warn(
                f"A validation hook logs {listed(names)} with sync_dist=True, which weights ranks equally, but their "
                "training steps have collected unequal numbers of outputs. Log a mean of those in on_train_epoch_end."
            )


def differing(of_ranks: tuple[dict[str, float], ...]) -> list[str]:
    values = {name: [theirs.get(name, value) for theirs in of_ranks] for name, value in of_ranks[0].items()}
    return [name for name, each in values.items() if not np.allclose(each, each[0], 1e-4, 0, equal_nan=True)]


def listed(names: list[str]) -> str:
    return ", ".join(map(repr, names[:MAX_NAMES])) + f" and {len(names) - MAX_NAMES} more" * (len(names) > MAX_NAMES)
