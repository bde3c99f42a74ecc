"""Notices a ``training_step`` that reads the previous step's gradient, which is dropped when clients take turns."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn

from lightning_fed._lightning import rank_zero_warn
from lightning_fed._lightning.patches import Patch, Patches

GRAD: Any = vars(torch._C.TensorBase)["grad"]
WATCHED_STEPS = 4  # calls of the user's step


def notice_gradient_reads(local: Any, notice: Callable[[Tensor | None], None], patches: Patches) -> None:
    """Pass on each gradient that the user's step reads from a parameter, except in torch's own bookkeeping."""

    def read(parameter: nn.Parameter) -> Any:
        gradient, reader = GRAD.__get__(parameter), sys._getframe(1).f_globals.get("__name__", "")
        if reader == "torch.nn.utils.clip_grad" or not reader.startswith(("torch.", "lightning_fed.")):
            notice(gradient)
        return gradient

    def watched(step: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        with Patch(nn.Parameter, "grad", property(read, GRAD.__set__, GRAD.__delete__)):
            return step(*args, **kwargs)

    patches.wrap(local, "_aligned_step", watched)


def watch_gradient_reads(local: Any, patches: Patches) -> None:
    """Warn if one of the first steps of a ``LocalStep`` finds no gradient where it looks for one."""
    own, missing, calls = patches.enter_context(Patches()), list[bool](), 0

    def judged(step: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        nonlocal calls
        output = step(*args, **kwargs)
        if calls < WATCHED_STEPS and missing and all(missing):
            rank_zero_warn(
                "training_step reads parameters' gradients. In plain Lightning these are the previous step's, but "
                "clients that take turns find none. Read them in on_before_optimizer_step instead."
            )
        if (calls := WATCHED_STEPS if missing else calls + 1) >= WATCHED_STEPS:
            own.close()
        return output

    notice_gradient_reads(local, lambda gradient: missing.append(gradient is None), own)
    own.wrap(local, "_aligned_step", judged)
