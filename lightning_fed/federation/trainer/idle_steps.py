"""Warns of hooks that may detect optimizer steps by ``global_step``, which also advances while a client is idle."""

from __future__ import annotations

import warnings
from collections.abc import Callable
from typing import Any

from lightning_fed._lightning import Trainer
from lightning_fed.federation.checks.step_reads import on_step_read
from lightning_fed.federation.fit import Fit
from lightning_fed.federation.plan.joint_batch import ClientBatch


def watch_idle_steps(fit: Fit, trainer: Trainer) -> None:
    """For a fit that accumulates gradients; in any other, each minibatch ends with a step."""
    last_read: dict[int, int] = {}
    ending: list[tuple[ClientBatch, int]] = []

    def call_end(call: Callable[..., None], outputs: Any, part: ClientBatch) -> None:
        ending.append((part, last_read.pop(part.client, trainer.global_step)))  # an occasional read detects no step
        call(outputs, part)
        ending.clear()

    def compare(reader: str) -> None:
        for part, before in ending:
            step = trainer.global_step
            if before != step and not part.steps_optimizer:
                warnings.warn(
                    f"{reader} reads global_step, which has advanced while this client was idle. If the hook takes "
                    "that for an optimizer step, it counts one too many. Count in on_before_optimizer_step instead.",
                    stacklevel=1,
                )
            last_read[part.client] = step

    fit.patches.wrap(fit.joint_step.hooks, "call_end", call_end)
    on_step_read(trainer, compare, fit.patches)
