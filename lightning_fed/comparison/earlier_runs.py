"""Interprets runs of releases that recorded epochs and Trainer steps instead of rounds and local steps."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping

import numpy as np

from lightning_fed._lightning import isolate_rng
from lightning_fed.comparison.budget import BUDGETS, COUNTS, spendable
from lightning_fed.comparison.configs import parse_config
from lightning_fed.comparison.results import History
from lightning_fed.comparison.runs import Run
from lightning_fed.comparison.variants import may_stop_early
from lightning_fed.data import FederatedDataset
from lightning_fed.federation.plan.participation import FullParticipation


def history_with_rounds(run: Run) -> History:
    """A run's history; if it has no rounds, they are derived from the strategy's settings."""
    columns = History.of(run).columns
    if "rounds" in columns:
        return History(columns)
    rounds = columns["epoch"]
    if run.strategy is not None:
        policy = run.strategy.federation.policy
        if policy.rounds_per_epoch != "pass":
            rounds = rounds * policy.rounds_per_epoch
        elif policy.local_steps:
            rounds = columns["steps"] // (policy.local_steps * len(run.strategy.phases))
    return History({**columns, "rounds": rounds})


def missed_budget(run: Run, budget: Mapping[str, float]) -> bool:
    """Whether an earlier release took the run's result before or after the end of its budget."""
    if not run.is_done or not run.folder.joinpath("history.csv").is_file() or "rounds" in History.of(run).columns:
        return False
    history, trainer = history_with_rounds(run), run.config["trainer"]
    limits = spendable(budget, run.strategy)
    if not limits:
        is_complete = 0 < trainer["max_epochs"] <= history.end("epoch") or 0 < trainer["max_steps"] <= history.end(
            "steps"
        )
        return not (is_complete or may_stop_early(run.config))
    if "local_steps" in limits and history.end("steps") >= limits["local_steps"] and not clients_work_equally(run):
        return True
    excess = {name: history.end(BUDGETS[name]) - limit for name, limit in limits.items()}
    checked_every_round = np.diff(history.columns["rounds"], prepend=0).max() <= 1
    if any(over > 0 and (name in COUNTS or not checked_every_round) for name, over in excess.items()):
        return True
    return max(excess.values()) < 0 and not may_stop_early(run.config)


def clients_work_equally(run: Run) -> bool:
    """Whether every client takes a local step in every Trainer step."""
    if run.strategy is None:
        return True
    if not isinstance(run.strategy.participation, FullParticipation):
        return False
    if run.strategy.federation.policy.local_steps:
        return True
    with isolate_rng(include_cuda=False):
        data = parse_config([json.dumps(run.config)], {}, run.variant).instantiate_parts().get("data")
        if data is None:
            return False
        data.prepare_data()
        data.setup("fit")
        loader = data.train_dataloader()
    if not getattr(loader, "batch_size", None):
        return False
    whole = math.floor if loader.drop_last else math.ceil
    dataset = loader.dataset
    shards = dataset.client_indices if isinstance(dataset, FederatedDataset) else [dataset]  # which is split evenly
    return len({whole(len(shard) / loader.batch_size) for shard in shards}) == 1
