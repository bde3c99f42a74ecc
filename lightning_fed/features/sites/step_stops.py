"""Lets a training step stop the fit while another site is idle, and so runs no step that would stop it too."""

from __future__ import annotations

import warnings
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

from lightning_fed._lightning import Trainer
from lightning_fed._lightning.patches import Patches
from lightning_fed.federation.extension import Extension
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.steps.hooks_in_use import START
from lightning_fed.federation.steps.idle_ranks import ENDS_ALONE


class StepStops(Extension):
    """Postpones such a stop to the end of the round, where the sites compare their requests."""

    def __init__(self, federation: Federation) -> None:
        self.federation = federation

    def setup(self, trainer: Trainer, patches: Patches) -> None:
        self._trainer, self._patches, loop = trainer, patches, trainer.fit_loop.epoch_loop
        for optimization in (loop.automatic_optimization, loop.manual_optimization):
            patches.wrap(optimization, "run", self._step)

    def start_training(self, local: Any, stack: ExitStack) -> None:
        if not self.federation.ranks.is_elastic:  # else the others may go on without this site
            self._patches.wrap_hook(local.module, START, self._start_step)

    def _start_step(self, start: Callable[..., int | None], *args: Any) -> int | None:
        if (answer := start(*args)) == -1 and self._is_any_idle():
            raise ValueError(ENDS_ALONE)
        return answer

    def _step(self, run: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        requests, was_stopping = self.federation.status.requests, self._trainer.should_stop
        requests.setdefault("stop", False)
        outputs = run(*args, **kwargs)
        if self._trainer.should_stop and not was_stopping and self.federation.joint_index and self._is_any_idle():
            self._trainer.should_stop, requests["stop"] = False, True
            warnings.warn("A step has set should_stop while a site is idle, so the round ends first.", stacklevel=1)
        return outputs

    def end_local_training(self) -> None:
        if self._trainer.should_stop and "stop" in self.federation.status.requests:
            self.federation.status.requests["stop"] = True

    def _is_any_idle(self) -> bool:
        joint, sampler = self.federation.position.joint_batch, self.federation.sampler
        turns = sampler.turns_in(joint.round)
        first = sum(map(sampler.joint_steps_for, turns[: joint.phase]))
        lengths = map(sampler.work.batches_per_phase, sampler.sizes, turns[joint.phase].tolist())
        return joint.index >= first + min(lengths)
