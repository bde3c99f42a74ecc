"""Notices a step or a hook that reads the previous step's gradient, which is dropped when clients take turns."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn

from lightning_fed._lightning import rank_zero_warn
from lightning_fed._lightning.patches import Patch, Patches

GRAD: Any = vars(torch._C.TensorBase)["grad"]
STEP = "_aligned_step"  # of a LocalStep
WATCHED_STEPS = 4  # calls of the user's step


def notice_gradient_reads(owner: Any, notice: Callable[[bool], None], patches: Patches, method: str = STEP) -> None:
    """Report each gradient that the user's step or hook reads from a parameter, except in torch's own bookkeeping.

    ``notice`` is told whether the previous step's gradient would be in it: not if this step may have cleared it.
    """
    cleared: set[int] = set()

    def read(parameter: nn.Parameter) -> Any:
        gradient, frame = GRAD.__get__(parameter), sys._getframe(1)
        reader = frame.f_globals.get("__name__", "")
        if reader == "torch.nn.utils.clip_grad" or not reader.startswith(("torch.", "lightning_fed.")):
            notice(gradient is None or (method == STEP and id(parameter) not in cleared))
            cleared.update([id(parameter)] * (gradient is None))
        elif frame.f_code.co_name == "zero_grad":
            cleared.add(id(parameter))
        return gradient

    def write(parameter: nn.Parameter, gradient: Tensor | None) -> None:
        cleared.add(id(parameter))
        GRAD.__set__(parameter, gradient)

    def watched(step: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        cleared.clear()
        with Patch(nn.Parameter, "grad", property(read, write, GRAD.__delete__)):
            return step(*args, **kwargs)

    patches.wrap(owner, method, watched)


def watch_gradient_reads(owner: Any, patches: Patches, method: str = STEP) -> None:
    """Warn if one of the first steps of a ``LocalStep``, or calls of a hook, misses the previous gradients."""
    own, missing, calls = patches.enter_context(Patches()), list[bool](), 0

    def judged(step: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        nonlocal calls
        output = step(*args, **kwargs)
        if calls < WATCHED_STEPS and missing and all(missing):
            rank_zero_warn(
                f"{'training_step' if method == STEP else method} reads parameters' gradients. In plain Lightning "
                "these include the previous step's, but clients that take turns start without. Read them in "
                "on_before_optimizer_step instead, or call zero_grad() before the step's own backward pass."
            )
        if (calls := WATCHED_STEPS if missing else calls + 1) >= WATCHED_STEPS:
            own.close()
        return output

    notice_gradient_reads(owner, missing.append, own, method)
    own.wrap(owner, method, judged)
