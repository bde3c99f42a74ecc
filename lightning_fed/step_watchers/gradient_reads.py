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


def notice_gradient_reads(
    owner: Any, notice: Callable[[Tensor | None], None], patches: Patches, method: str = STEP
) -> None:
    """Pass on each gradient that the user's step or hook reads from a parameter, except in torch's own bookkeeping."""

    def read(parameter: nn.Parameter) -> Any:
        gradient, reader = GRAD.__get__(parameter), sys._getframe(1).f_globals.get("__name__", "")
        if reader == "torch.nn.utils.clip_grad" or not reader.startswith(("torch.", "lightning_fed.")):
            notice(gradient)
        return gradient

    def watched(step: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        with Patch(nn.Parameter, "grad", property(read, GRAD.__set__, GRAD.__delete__)):
            return step(*args, **kwargs)

    patches.wrap(owner, method, watched)


def watch_gradient_reads(owner: Any, patches: Patches, method: str = STEP) -> None:
    """Warn if one of the first steps of a ``LocalStep``, or calls of a hook, looks for gradients in vain."""
    own, missing, calls = patches.enter_context(Patches()), list[bool](), 0

    def judged(step: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        nonlocal calls
        output = step(*args, **kwargs)
        if calls < WATCHED_STEPS and missing and all(missing):
            rank_zero_warn(
                f"{'training_step' if method == STEP else method} reads parameters' gradients. In plain Lightning "
                "these are the previous step's, but clients that take turns find none. Read them in "
                "on_before_optimizer_step instead."
            )
        if (calls := WATCHED_STEPS if missing else calls + 1) >= WATCHED_STEPS:
            own.close()
        return output

    notice_gradient_reads(owner, lambda gradient: missing.append(gradient is None), own, method)
    own.wrap(owner, method, judged)
