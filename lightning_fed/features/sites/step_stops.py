"""Lets one site's training step stop the fit for all, also for sites that are idle or do not ask to stop."""

from __future__ import annotations

import warnings
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

from lightning_fed._lightning import Trainer
from lightning_fed._lightning.patches import Patches
from lightning_fed.federation.extension import Extension
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.rounds.status import sends_status_along
from lightning_fed.federation.steps.hooks_in_use import START
from lightning_fed.federation.steps.idle_ranks import ENDS_ALONE


class StepStops(Extension):
    """Sites compare their requests when they aggregate. While a site is idle, a stop waits until then."""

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
        """A site that has cut its round short comes here too, unlike to the end of the round's last batch."""
        federation, status = self.federation, self.federation.status
        if self._trainer.should_stop and "stop" in status.requests:
            status.requests["stop"] = True
        trainer, module = self._trainer, self._trainer.lightning_module
        if trainer.max_steps > 0 and not (module.automatic_optimization or federation.ranks.is_elastic):
            status.requests["max_steps"] = trainer.global_step >= trainer.max_steps
            status.requests["left epoch"] = module._current_fx_name == "on_train_epoch_end"
        if len(federation.phases) == 1 and not (federation.ranks.is_elastic or sends_status_along(federation)):
            answers = federation.ranks.gather_plain(flags := {"own values": True, "stop": False, **status.requests})
            status.of_any = {name: any(answer[name] for answer in answers) for name in flags}

    def end_batch(self) -> None:
        status = self.federation.status
        if status.of_any and status.of_any.get("stop") and not status.requests["stop"]:
            warnings.warn("Another site has set should_stop. This one stops after its whole round.", stacklevel=1)
        if status.of_any and status.of_any.get("max_steps"):
            self._follow_max_steps(status.of_any)

    def _follow_max_steps(self, of_any: dict[str, bool]) -> None:
        """Under manual optimization, each site counts its own ``global_step``."""
        trainer, loop = self._trainer, self._trainer.fit_loop.epoch_loop
        if trainer.global_step < trainer.max_steps:
            warnings.warn(f"Another site has reached max_steps. This one stops at {trainer.global_step}.", stacklevel=1)
            self._patches.set(loop, "max_steps", trainer.global_step)
        if of_any["left epoch"]:
            self._patches.wrap(loop, "_should_check_val_fx", lambda *_: False)

    def _is_any_idle(self) -> bool:
        joint, sampler = self.federation.position.joint_batch, self.federation.sampler
        turns = sampler.turns_in(joint.round)
        first = sum(map(sampler.joint_steps_for, turns[: joint.phase]))
        lengths = map(sampler.work.batches_per_phase, sampler.sizes, turns[joint.phase].tolist())
        return joint.index >= first + min(lengths)
