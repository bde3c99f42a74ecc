"""Reads the length of a learning rate schedule from its scheduler, and compares it with the fit's."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, suppress
from functools import partial
from types import FunctionType
from typing import Any

from torch.optim.lr_scheduler import LambdaLR, MultiStepLR, OneCycleLR, ReduceLROnPlateau, StepLR

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.module_state.objects import closure_of, walk
from lightning_fed.module_state.outside_state import OutsideState


def warn_of_schedule_length(
    schedulers: list[Any], per_step: list[Any], steps: float, pooled: tuple[int, int], is_per_client: bool
) -> bool:
    """Warn about a schedule whose length counts other steps than those that advance it, and tell if so.

    Args:
        schedulers: that may advance at every step.
        per_step: those that are known to.
        steps: of the Trainer in this fit.
        pooled: bounds of ``epochs * len(loader)``.
        is_per_client: each client's step advances them.
    """
    (least, most), has_warned = pooled, False
    for scheduler in (each for each in schedulers if not isinstance(each, ReduceLROnPlateau)):
        name, lengths = type(scheduler).__name__, set(numbers_of(scheduler))
        is_cycle = scheduler in per_step and isinstance(scheduler, OneCycleLR)
        if is_per_client:
            if steps in lengths and steps < 0.7 * least:
                has_warned = True
                rank_zero_warn(
                    f"{name} is sized for the {steps} Trainer steps of trainer.estimated_stepping_batches, so it ends "
                    "early with schedule_by='client_steps'. Remove that setting."
                )
        elif steps not in lengths and (
            any(max(1.2 * steps, 0.7 * least) < length <= 1.05 * most for length in lengths)  # 0.7: after a warm-up
            or (scheduler in per_step and decays_between(scheduler, int(steps), least - 1))
            or (is_cycle and (scheduler.total_steps < steps or 1.2 * steps < scheduler.total_steps <= most))
        ):
            if is_open_ended(scheduler, most) and not any(least <= length <= most for length in lengths):
                continue
            has_warned = True
            rank_zero_warn(
                f"The length of {name} does not match the {steps} Trainer steps of this fit, in which clients step "
                f"together; epochs * len(loader) is about {most}. Size it with trainer.estimated_stepping_batches, or "
                "pass schedule_by='client_steps' to the strategy to advance it with every client's step."
            )
    return has_warned


def numbers_of(scheduler: Any) -> Iterator[float]:
    """The numbers in a scheduler, its nested schedulers and its functions; its length is usually among them."""

    def children(depth: int, value: Any) -> list[tuple[int, Any]]:
        if isinstance(value, partial):
            value = [*value.args, *value.keywords.values()]
        elif isinstance(function := getattr(value, "__func__", value), FunctionType):
            value = [inner for _, inner in closure_of(function)]
        elif hasattr(value, "optimizer"):
            value = [each for name, each in vars(value).items() if name not in ("last_epoch", "_step_count")]
        return [(depth + 1, each) for each in value] if depth < 5 and isinstance(value, (list, tuple)) else []

    return (value for _, value in walk([(0, scheduler)], children) if isinstance(value, (int, float)))


def is_open_ended(scheduler: Any, steps: int) -> bool:
    """Whether a ``LambdaLR`` has no length: it does not decay within these steps, or goes on decaying after them."""
    if isinstance(scheduler, LambdaLR):
        with suppress(Exception):  # a function that is undefined later on has a length
            factors = factors_at(scheduler, [steps * eighths // 8 for eighths in range(25)])
            within, later = factors[:9], factors[9:]
            return within == sorted(within) or (later == sorted(later, reverse=True) and later[0] > later[-1] > 0)
    return False


def decays_between(scheduler: Any, start: int, stop: int) -> bool:
    """Whether a milestone, the first decay of a ``StepLR`` or most of a ``LambdaLR``'s lies between two steps."""
    if isinstance(scheduler, (MultiStepLR, StepLR)) and stop > 1.2 * start:
        milestones = scheduler.milestones if isinstance(scheduler, MultiStepLR) else [scheduler.step_size]
        return any(start < step < stop for step in milestones)
    if isinstance(scheduler, LambdaLR) and stop > 1.2 * start:
        with suppress(Exception):  # the function need not be defined beyond the end of the fit
            halfway, first, last = factors_at(scheduler, [start // 2, start, stop])
            return first > 0.4 * halfway and 0 <= last < 0.2 * first
    return False


def factors_at(scheduler: LambdaLR, steps: list[int]) -> list[float]:
    """Call the function, and undo what that changes. Raises a ValueError if it may advance an iterator."""
    state = OutsideState(factor := scheduler.lr_lambdas[0], (), ())
    if state.iterators:
        raise ValueError(state.iterators[0])
    with ExitStack() as undo:
        for watch in state.watches:
            undo.callback(watch.undo, watch.read())
        return [*map(factor, steps)]
