"""Warns if training depends on ``compute()`` of a torchmetrics object, which covers other clients' samples."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial, update_wrapper
from typing import Any

from torchmetrics import Metric

from lightning_fed._lightning import LightningModule, rank_zero_warn
from lightning_fed._lightning.patches import Patches
from lightning_fed.step_watchers.data_flow import DataFlow

TRACED_STEPS = 16  # at most, since tracing is slow


class MetricReads:
    """After a ``training_step`` that has computed a metric, traces where the value goes in the next one.

    Args:
        module: the user's.
        is_sequential: tells whether the running step is that of a single client.
        patches: that last until the fit ends.
    """

    def __init__(self, module: LightningModule, is_sequential: Callable[[], bool], patches: Patches) -> None:
        self._module, self._is_sequential, self._left = module, is_sequential, TRACED_STEPS
        self._flow: DataFlow | None = None
        self._read = ""  # the name of the metric
        self._numbers: dict[int, list[float]] = {}  # of the first traced client, by Trainer step
        metrics = {name: part for name, part in module.named_modules() if isinstance(part, Metric)}
        if metrics and getattr(module, "_compiler_ctx", None) is None:
            self._metrics, step = metrics, module.training_step
            patches.set(module, "training_step", update_wrapper(partial(self._step, step), step, (), ()))

    def _compute(self, name: str, metric: Metric, compute: Callable[[], Any]) -> Any:
        value = compute()
        if not metric._enable_grad and metric._update_count != 1:  # neither `forward`, nor reset for each minibatch
            self._read = name
            if self._flow is not None:
                self._flow.follow(value)
        return value

    def _step(self, step: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if not (self._left and self._is_sequential()):
            return step(*args, **kwargs)
        with Patches() as patches:
            for name, metric in self._metrics.items():
                patches.wrap(metric, "compute", partial(self._compute, name, metric))
            self._flow = flow = patches.enter_context(DataFlow()) if self._read else None
            self._read = ""
            output = step(*args, **kwargs)
        if flow is not None and self._read:
            self._left -= 1
            of_first = self._numbers.setdefault(self._module.global_step, flow.later_numbers)
            if flow.reaches_loss or flow.later_numbers != of_first:
                self._left = 0
                rank_zero_warn(
                    f"training_step trains with {self._read}.compute(), which covers the samples of other clients too, "
                    "so clients affect each other. Keep the running value in a buffer, which is each client's own."
                )
        return output
