"""Steps without any gradient, which torch rejects. They occur when a strategy trains only a part of the model."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.module_state.shared_values import parameters_of


def allow_backward(output: Any, hooks_in_use: Iterable[str]) -> None:
    """For the output of a ``training_step`` in which all parameters are frozen."""
    loss = output.get("loss") if isinstance(output, Mapping) else output
    is_own = any(hook.endswith(".backward") for hook in hooks_in_use)
    if not is_own and isinstance(loss, Tensor) and loss.is_floating_point() and not loss.requires_grad:
        rank_zero_warn(
            "All parameters that the strategy trains in this phase are frozen, so its steps update none. If that is "
            "not intended, unfreeze some."
        )
        loss.requires_grad_()


def clip_if_any(clip: Callable[..., None], /, optimizer: Optimizer, *args: Any, **kwargs: Any) -> None:
    if any(parameter.grad is not None for parameter in parameters_of(optimizer)):
        clip(optimizer, *args, **kwargs)
