"""Between real processes, a round of MoDeST counts as the steps of the largest client on every rank."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext
from typing import Any

from lightning_fed._lightning import rank_zero_warn
from lightning_fed._lightning.patches import Patch
from lightning_fed.federation.fit import Fit
from lightning_fed.module_state.shared_values import is_users

ENDS_WINDOW = "_accumulated_batches_reached"


class StepCounter:
    """Keeps the further Trainer steps of ``TaskSampler`` out of ``global_step`` and the schedulers.

    Their number depends on the loader's workers, and on when a rank's tasks arrive.
    """

    def __init__(self, fit: Fit) -> None:
        self._fit, self._loop = fit, fit.joint_step.module.trainer.fit_loop.epoch_loop
        self._last = 0  # the index of the largest client's last minibatch
        self._counted: dict[str, Any] | None = None  # manual steps up to that minibatch

    def install(self) -> None:
        patches, loop = self._fit.patches, self._loop
        patches.wrap(loop, "on_run_start", self._start_epoch)
        if self._fit.joint_step.module.automatic_optimization:
            patches.wrap(loop, ENDS_WINDOW, self._before_last)
            patches.wrap(self._fit.joint_step.hooks.schedulers, "ends_early", self._before_last)
            patches.wrap(self._fit.joint_step.hooks.schedulers, "is_postponed", self._is_update_postponed)
            patches.wrap(loop.automatic_optimization, "run", self._run_automatic)
            patches.wrap(loop, "update_lr_schedulers", self._update_schedulers)
        else:
            patches.wrap(self._fit.joint_step, "run_manual", self._run_manual)
        self._warn_of_callbacks()

    def _before_last(self, condition: Callable[[], bool]) -> bool:
        return condition() and self._loop.batch_idx < self._last

    def _is_update_postponed(self, is_postponed: Callable[[], bool]) -> bool:
        """Per-epoch schedulers step only after the further Trainer steps, and so after every client's last hook."""
        configs = self._loop.trainer.lr_scheduler_configs
        is_per_epoch = any(config.interval == "epoch" and not config.reduce_on_plateau for config in configs)
        return is_postponed() or (is_per_epoch and self._loop.batch_idx >= self._last)

    def _start_epoch(self, start: Callable[[Any], None], fetcher: Any) -> None:
        self._last = self._fit.federation.sampler.max_steps_per_epoch - 1
        start(fetcher)
        if fetcher.done:  # it was started before training, when the sampler yields nothing
            iter(fetcher)

    def _warn_of_callbacks(self) -> None:
        step = self._fit.joint_step
        for name, per_client in step.hooks.callbacks.per_client.items():
            for callback in vars(step.module.trainer)["callbacks"]:
                is_per_step = all(callback is not each for each, _ in per_client)
                if is_per_step and is_users(getattr(type(callback), name).__module__):
                    rank_zero_warn(
                        f"With on_peer_loss='drop', MoDeST calls {type(callback).__name__}.{name} also in steps in "
                        "which no client trains. If it counts steps, use trainer.global_step."
                    )

    def _run_automatic(self, run: Callable[..., Any], *args: Any) -> Any:
        """Callbacks and ``max_steps`` see the last step only after the aggregation, as in a simulation."""
        loop = self._loop
        if loop.batch_idx != self._last or loop.batch_progress.is_last_batch:
            return run(*args)
        steps = loop.automatic_optimization.optim_progress.optimizer.step
        before = steps.state_dict()
        with Patch(loop, ENDS_WINDOW, lambda: True):
            outputs = run(*args)
            loop.update_lr_schedulers("step", update_plateau_schedulers=False)
        steps.load_state_dict(before)  # Lightning counts one on the epoch's last batch
        return outputs

    def _update_schedulers(self, update: Callable[..., None], interval: str, update_plateau_schedulers: bool) -> None:
        if interval != "step" or self._loop.batch_idx <= self._last:
            update(interval, update_plateau_schedulers)

    def _run_manual(self, run: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Likewise. A step without work would repeat the scheduler steps of the previous one."""
        loop, schedulers = self._loop, self._fit.joint_step.local.schedulers
        steps, is_last = loop.manual_optimization.optim_step_progress, loop.batch_idx == self._last
        if loop.batch_idx < self._last or (self._fit.federation.position.joint_batch.parts and not is_last):
            self._count_last_step()  # before a late task, whose steps may alternate by global_step
            return run(*args, **kwargs)
        before = steps.state_dict()
        with nullcontext() if is_last else Patch(schedulers, "_last", {False: [], True: []}):
            outputs = run(*args, **kwargs)
        self._counted = steps.state_dict() if is_last else self._counted
        steps.load_state_dict(before)
        if loop.batch_progress.is_last_batch:
            self._count_last_step()
        return outputs

    def _count_last_step(self) -> None:
        counted, self._counted = self._counted, None
        if counted is not None:
            self._loop.manual_optimization.optim_step_progress.load_state_dict(counted)
