"""Moves a resumed run's position into a round plan with other numbers of minibatches."""

from __future__ import annotations

import math
from functools import partial
from typing import Any

from lightning_fed._lightning import Trainer, rank_zero_warn
from lightning_fed._lightning.patches import Patches
from lightning_fed.features.sites.changes.shared_state import obstacle
from lightning_fed.federation.checkpoints.resuming import FederationCheckpoint
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.plan.sources.sizes import ABSENT
from lightning_fed.federation.steps.scheduler_steps import update_unfinished


def start_of_pass(number: int) -> dict[str, Any]:
    """The position of a feed before the first minibatch of a pass."""
    unread = {"loader": None, "seeds": [0, 0, 0], "epoch": None, "has_memory": False}
    return {"number": number, "index": 0, "offset": 0, "reads": {}, "digests": {}, **unread}


def require_repeatable_round(saved: FederationCheckpoint, federation: Federation) -> None:
    """A round whose plan has changed must start again; raises a ValueError if it cannot."""
    if len(federation.algorithm.phases) > 1 or obstacle(federation):
        raise ValueError(
            f"The sites or their sizes have changed, but {str(saved.path)!r} was saved within a round, which "
            f"{type(federation.algorithm).__name__} cannot repeat. Resume from a checkpoint of an epoch's end."
        )
    rank_zero_warn(f"The sites or their sizes have changed, so round {saved.header['round']} starts again.")


def adapt_to_sizes(saved: FederationCheckpoint, federation: Federation, rounds_per_epoch: int) -> None:
    """Accept the sites' present sizes, once their loaders are open. A changed loader starts a new pass."""
    sources, header = federation.sources, saved.header
    if sources is None or not federation.ranks.are_sites:
        return
    resized = {
        client
        for client, (old, new) in enumerate(zip(header["sources"]["sizes"], sources.sizes))
        if old and old["batches"] != new["batches"] and not (federation.ranks.is_elastic and ABSENT in (old, new))
    }
    if not (resized or saved.has_other_sites):
        return
    federation.position.is_resized = True
    if federation.joint_index:
        require_repeatable_round(saved, federation)
        federation.position.go_to(federation.round)
        resized |= {*sources.feeds}
    for client, position in saved.positions.items():
        if client in sources.feeds and (client in resized or saved.has_other_sites):
            sources.restore({client: start_of_pass(position["number"] + bool(position["index"]))})
            federation.bank.training.take_gradients(client)
    for _, state in saved.states:  # if the optimizers are restored later
        state["gradients"] = None
    header["settings"].pop("limit_train_batches", None)  # it may be a fraction of the largest loader
    if federation.policy.rounds_per_epoch == "pass" and not federation.phases[-1].after_mix:
        header["settings"].pop("rounds an epoch", None)
        header["epoch_start"] = max(saved.epoch_start(rounds_per_epoch), federation.round - rounds_per_epoch + 1)


def adapt_trainer(trainer: Trainer, federation: Federation, patches: Patches) -> None:
    """Let Lightning count the interrupted epoch's batches by the new plan, and let schedules end early."""
    loop, length = trainer.fit_loop.epoch_loop, trainer.num_training_batches
    if loop.restarting and math.isfinite(length):
        per_round, counts = int(length) // federation.sampler.rounds_per_epoch, vars(loop.batch_progress.current)
        done = (federation.round - federation.epoch_start) * per_round + federation.joint_index
        shift = (int(length) if loop.batch_progress.is_last_batch else done) - counts["processed"]
        counts.update({name: count + shift for name, count in counts.items()})
    if any(config.interval == "step" for config in trainer.lr_scheduler_configs):
        rank_zero_warn(
            "The sites or their sizes have changed during this run. Per-step schedulers keep their original length in "
            "steps, which may no longer match max_epochs. To avoid this, schedule by epoch or set local_steps."
        )
        patches.wrap(loop, "update_lr_schedulers", partial(update_unfinished, trainer))
