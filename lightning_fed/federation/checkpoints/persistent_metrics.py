"""Gives each rank its own part of a persistent torchmetrics object back; all have loaded the first rank's."""

from __future__ import annotations

from torchmetrics import Metric
from torchmetrics.utilities.data import dim_zero_cat, dim_zero_sum

from lightning_fed.federation.checkpoints.lasting_metrics import PERSISTENT
from lightning_fed.federation.checkpoints.resuming import FederationCheckpoint
from lightning_fed.federation.checkpoints.saved_metrics import HELD, named_metrics
from lightning_fed.federation.clients.placement import moved
from lightning_fed.federation.federation import Federation


def restore_persistent(saved: FederationCheckpoint, federation: Federation) -> None:
    """Merge the parts of the saved ranks whose place this one takes; an added rank takes none."""
    of_ranks, ranks = [each[PERSISTENT] for each in saved.logged if PERSISTENT in each], federation.ranks
    is_first = 0 in (ranks.site.global_rank, ranks.lockstep.global_rank)  # of the ranks that add up their states
    is_added = not (saved.logged or saved.restarts_clients or is_first)
    for name, metric in named_metrics(federation.bank.module):
        if is_added and metric.sync_on_compute and not name.startswith(HELD):
            clear_totals(metric)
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


def clear_totals(metric: Metric) -> None:
    """Reset the loaded states that ``compute`` adds up over the ranks."""
    for key, default in metric._defaults.items():
        if metric._persistent[key] and metric._reductions[key] in (dim_zero_sum, dim_zero_cat):
            setattr(metric, key, [] if isinstance(default, list) else default.to(metric.device, copy=True))
