"""Warns if what epoch hooks log depends on how the work is divided among ranks."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np

from lightning_fed._lightning import Trainer, rank_zero_warn
from lightning_fed.federation.federation import Federation

MAX_NAMES = 20  # in one warning


def compare_hook_logs(federation: Federation, trainer: Trainer, publish: Callable[[], None]) -> None:
    """After an epoch's hooks, warn if they have logged a value that covers only this rank; a collective call."""
    publish()
    stage = "train" if trainer.training else "test" if trainer.testing else "validation"
    hook, results = f"on_{stage}_epoch_end", (trainer._results or {}).values()
    if federation.ranks.site.world_size == 1:
        return
    logged = (each for each in results if each.meta.fx == hook and each.is_tensor and each._computed is not None)
    mine = {each.meta.name: float(each._computed) for each in logged}
    first, *others = federation.ranks.site.gather_plain(mine)
    of_ranks = {name: [theirs.get(name, value) for theirs in others] for name, value in first.items()}
    if names := [name for name in first if not np.allclose(of_ranks[name], first[name], 1e-4, 0, equal_nan=True)]:
        more = f" and {len(names) - MAX_NAMES} more" * (len(names) > MAX_NAMES)
        rank_zero_warn(
            f"{hook} logs {', '.join(map(repr, names[:MAX_NAMES]))}{more}, which differs between ranks, so it "
            "covers only the first rank's data. Use a torchmetrics object. A mean can also be logged in the step, or "
            "with sync_dist=True."
        )
