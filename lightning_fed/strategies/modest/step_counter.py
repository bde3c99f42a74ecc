"""Between real processes, a round of MoDeST counts as the steps of the largest client on every rank."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from lightning_fed._lightning import rank_zero_warn
from lightning_fed._lightning.patches import Patch
from lightning_fed.federation.fit import Fit
from lightning_fed.module_state.shared_values import is_users


class StepCounter:
    """Keeps the further Trainer steps of ``TaskSampler`` out of ``global_step`` and the schedulers.

    Their number depends on the loader's workers, and on when a rank's tasks arrive.
    """

    def __init__(self, fit: Fit) -> None:
        self._fit, self._loop = fit, fit.joint_step.module.trainer.fit_loop.epoch_loop

    def install(self) -> None:
        if self._fit.joint_step.module.automatic_optimization:
            self._fit.patches.wrap(self._loop, "_accumulated_batches_reached", self._counts)
        else:
            self._fit.patches.wrap(self._fit.joint_step, "run_manual", self._run_manual)
        self._warn_of_callbacks()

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

    def _counts(self, ends_window: Callable[[], bool]) -> bool:
        """The last step counts only at the epoch's end, so that ``max_steps`` does not stop before the aggregation."""
        return ends_window() and self._loop.batch_idx + 1 < self._fit.federation.sampler.max_steps_per_epoch

    def _run_manual(self, run: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """A step without work usually repeats the counts and scheduler steps of the previous one."""
        step, federation = self._fit.joint_step, self._fit.federation
        if federation.position.joint_batch.parts or self._loop.batch_idx < federation.sampler.max_steps_per_epoch:
            return run(*args, **kwargs)
        with Patch(step, "_manual_steps", []), Patch(step.local.schedulers, "_last", {False: [], True: []}):
            return run(*args, **kwargs)
