"""Gives a fault-tolerant site that is behind the others' step count and schedules, if rounds have changed in length.

Such a site normally passes through the missed rounds without training, which assumes that they had the present length.
"""

from __future__ import annotations

from base64 import b64decode, b64encode
from collections.abc import Callable
from operator import itemgetter
from typing import Any

import torch

from lightning_fed._lightning import Trainer
from lightning_fed.features.sites.changes.newcomers import finetuning_callbacks, trainer_progress
from lightning_fed.federation.checkpoints.manifest import KEY
from lightning_fed.federation.exchange.ranks import decode, encode
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.plan.sampler import ClientBatchSampler


class FastForward:
    """Serves one fit."""

    def __init__(self, federation: Federation, trainer: Trainer) -> None:
        self.federation, self.trainer = federation, trainer
        self._progress: dict[str, Any] | None = None

    def offer(self, checkpoint: dict[str, Any], longest: int | None) -> None:
        """Publish where this site resumes; ``longest`` is the largest site's minibatches, None if that has varied."""
        if (peers := self.federation.peers) is not None:
            position = {name: checkpoint[KEY][name] for name in ("round", "epoch_start")}
            progress = b64encode(encode(trainer_progress(checkpoint))).decode()
            peers.publish("resumed", {**position, "longest": longest, "progress": progress})

    def skip_rounds(self) -> None:
        """Go to the newest position that a site has resumed from, before any joint step is planned."""
        federation, peers, bank = self.federation, self.federation.peers, self.federation.bank
        if federation.position.first_round <= federation.round or federation.sources is None:
            return
        if type(federation.sampler) is not ClientBatchSampler or finetuning_callbacks(self.trainer):
            return  # MoDeST's sites count their own steps, and fine-tuning must see every epoch
        offers = federation.ranks.site.of_first(lambda: [*peers.published("resumed").values()] if peers else [])
        ahead = [each for each in offers if federation.round < each["round"] <= federation.position.first_round]
        newest = max(ahead, key=itemgetter("round"), default=None)
        if newest is None or newest["longest"] == max(federation.sources.batches):
            return
        if not federation.round:  # the others' model, which the first round would have given to the client
            bank.rows.overwrite(bank.consensus[0], torch.arange(bank.rows.width) < bank.num_shared)
            bank.buffers.overwrite(bank.consensus[1])
            bank.seal()
        earliest = newest["round"] - federation.sampler.rounds_per_epoch + 1
        federation.position.go_to(newest["round"])
        federation.position.begin_epoch(max(newest["epoch_start"], earliest))
        federation.set_cohorts()
        federation.position.is_resized, self._progress = True, decode(b64decode(newest["progress"]))

    def run(self, run: Callable[[], None]) -> None:
        """Wraps the fit loop, before which Lightning has restored this site's own checkpoint."""
        trainer = self.trainer
        trainer.fit_loop.setup_data()
        if (progress := self._progress) is not None:
            trainer.fit_loop.load_state_dict(progress["loops"]["fit_loop"])
            for config, state in zip(trainer.lr_scheduler_configs, progress["lr_schedulers"]):
                config.scheduler.load_state_dict(state)
            for optimizer, state in zip(trainer.optimizers, progress["optimizer_states"]):
                for group, theirs in zip(optimizer.param_groups, state["param_groups"]):
                    group.update(theirs, params=group["params"])
        run()
