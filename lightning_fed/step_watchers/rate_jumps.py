"""Notices a learning rate that follows ``epoch + batch_idx / len(loader)``, with the length of all clients' data."""

from __future__ import annotations

import warnings
from collections import deque
from collections.abc import Callable
from itertools import pairwise
from typing import Any

from lightning_fed._lightning import Trainer
from lightning_fed._lightning.patches import Patches


def watch_rate_jumps(trainer: Trainer, pooled_steps: Callable[[], tuple[int, int]], patches: Patches) -> None:
    """Warn if the rate skips as many steps between two epochs as ``pooled_steps`` has more than the first of them."""
    loop, has_warned = trainer.fit_loop.epoch_loop, False
    latest = deque[tuple[int, float]](maxlen=4)  # the number of a step in its epoch, and the rate after it

    def record(on_advance_end: Callable[..., None], *args: Any) -> None:
        nonlocal has_warned
        rate = trainer.optimizers[0].param_groups[0].get("lr")
        if isinstance(rate, float) and not (has_warned or loop._should_accumulate()):
            latest.append((loop.batch_idx // trainer.accumulate_grad_batches, rate))
            numbers, rates = zip(*latest)
            if numbers[2:] == (0, 1) and numbers[1] and is_skipping(rates, numbers[1] + 1, *pooled_steps()):
                has_warned = True
                warnings.warn(
                    "The learning rate skips a part of its schedule between epochs, as if each had about "
                    f"{pooled_steps()[1]} steps. Clients step together, so the last one had {numbers[1] + 1}. If the "
                    "schedule divides batch_idx by len(loader), use trainer.num_training_batches instead.",
                    stacklevel=1,
                )
        on_advance_end(*args)

    if trainer.optimizers and trainer.optimizers[0].param_groups:
        patches.wrap(loop, "on_advance_end", record)


def is_skipping(rates: tuple[float, ...], steps: int, least: int, most: int) -> bool:
    """``rates`` are those of an epoch's last two steps and of the next one's first two."""
    before, jump, after = (later - earlier for earlier, later in pairwise(rates))
    if least <= 1.3 * steps or not (before * jump > 0 and after * jump > 0):
        return False
    slow, fast = sorted(map(abs, (before, after)))
    return max(1.5 * fast, 0.7 * slow * (least - steps + 1)) < abs(jump) < 1.5 * fast * (most - steps + 1)
