"""Gives each rank its own part of a persistent torchmetrics object back; all have loaded the first rank's."""

from __future__ import annotations

from typing import Any

from torch import nn

from lightning_fed.federation.checkpoints.saved_metrics import HELD, named_metrics
from lightning_fed.federation.clients.placement import moved


def restore_persistent(module: nn.Module, of_ranks: list[dict[str, Any]]) -> None:
    """``of_ranks`` has the states by name for each saved rank whose place this one takes."""
    for name, metric in named_metrics(module):
        states = [] if name.startswith(HELD) else [each[name] for each in of_ranks if name in each]
        is_whole = all(metric._persistent.values()) and None not in metric._reductions.values()
        for number, state in enumerate(states if is_whole else states[:1]):  # others cannot be merged
            values = {key: moved(state[key], metric.device) for key in state if metric._persistent.get(key)}
            if number:
                count, metric._update_count = metric._update_count, number + 1  # for a mean over the ranks
                own = metric._copy_state_dict()
                vars(metric).update(values)
                metric._reduce_states(own)
                metric._update_count = count
            else:
                vars(metric).update(values)
