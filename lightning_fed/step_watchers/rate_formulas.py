"""Learning rate schedules whose length can only be read from their course."""

from __future__ import annotations

from collections.abc import Callable
from itertools import pairwise, takewhile
from typing import Any

import numpy as np

from lightning_fed._lightning import Trainer, rank_zero_warn
from lightning_fed._lightning.patches import Patches


def watch_rate_formula(trainer: Trainer, pooled_steps: Callable[[int], tuple[int, int]], patches: Patches) -> None:
    """Warn at the end of a fit whose learning rate is on course for the steps of all clients together.

    Args:
        trainer: whose fit.
        pooled_steps: bounds of those steps, for a number of epochs.
        patches: that last until the fit ends.
    """
    loop, rates = trainer.fit_loop.epoch_loop, dict[int, float]()  # by step, where it has changed

    def record(on_advance_end: Callable[..., None], *args: Any) -> None:
        rate = trainer.optimizers[0].param_groups[0].get("lr")
        if isinstance(rate, float) and rate != next(reversed(rates.values()), None):
            rates[loop._batches_that_stepped] = rate
        on_advance_end(*args)

    def check(on_run_end: Callable[[], None]) -> None:
        is_whole, steps = trainer.current_epoch == trainer.max_epochs, loop._batches_that_stepped
        least, most = pooled_steps(trainer.current_epoch) if is_whole and len(rates) > 1 else (0, 0)
        is_cut = steps - 1 in rates and is_unfinished(rates, max(1.3 * steps, 0.6 * least), 1.3 * most)
        if least > 1.3 * steps and (is_cut or rising_steps(rates) > max(steps / 2, 4)):
            rank_zero_warn(
                f"The learning rate was in its warm-up or early decay for most of this fit's {steps} Trainer steps, in "
                f"which clients step together; epochs * len(loader) is about {most}. Size its schedule with "
                "trainer.estimated_stepping_batches."
            )
        on_run_end()

    if trainer.optimizers and trainer.optimizers[0].param_groups:
        patches.wrap(loop, "on_advance_end", record)
        patches.wrap(trainer.fit_loop, "on_run_end", check)


def rising_steps(rates: dict[int, float]) -> int:
    """For how many steps the rate has risen without a pause, from its second value on."""
    pairs = pairwise([*rates.items()][1:])
    return len([*takewhile(lambda pair: pair[1][0] == pair[0][0] + 1 and pair[1][1] > pair[0][1], pairs)])


def is_unfinished(rates: dict[int, float], first: float, last: float) -> bool:
    """Whether rates that change at every step have only risen, or fall smoothly towards zero between two steps."""
    steps, values = np.array([*rates][-5:]), np.array([*rates.values()])
    if len(steps) < 5 or steps[-1] - steps[0] > 4 or not np.isfinite(values).all():
        return False
    curve = np.polynomial.Polynomial.fit(steps, values[-5:], 2)
    is_smooth = np.abs(curve(steps) - values[-5:]).max() < 0.01 * np.ptp(values[-5:])
    roots: list[complex] = curve.roots().tolist()
    ends = [root.real for root in roots if abs(root.imag) < 0.1 * root.real and root.real > steps[0]]
    is_falling = values[-1] < values[-2] and first < min(ends, default=0) < last
    return bool(is_smooth and (is_falling or (np.diff(values[1:]) > 0).all()))
