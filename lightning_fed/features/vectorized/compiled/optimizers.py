"""The updates of ``torch.optim.SGD``, ``Adam`` and ``AdamW`` with every hyperparameter as a tensor.

Torch's functional forms read momentum, betas and weight decay as Python numbers. A graph of them would be built again
at every step of ``OneCycleLR``.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.optim import SGD, Adam, AdamW, Optimizer
from torch.optim.optimizer import _get_scalar_dtype


class Update(NamedTuple):
    """One parameter's next update: ``apply(*flags, scalars, weight, gradient, *state)``, in place."""

    apply: Callable[..., None]
    flags: tuple[bool, ...]
    scalars: tuple[float, ...]
    state: tuple[Tensor, ...]


def prepare_sgd(group: dict[str, Any], states: dict[Tensor, Any], weight: Tensor) -> Update:
    """Create the parameter's state if it has none, as torch's step would."""
    share, buffers = 1 - group["dampening"], []
    if group["momentum"]:
        state = states[weight]
        if state.get("momentum_buffer") is None:
            state["momentum_buffer"], share = torch.zeros_like(weight), 1
        buffers.append(state["momentum_buffer"])
    scalars = group["lr"], group["weight_decay"], group["momentum"], share
    return Update(sgd, (bool(group["weight_decay"]), group["nesterov"]), scalars, tuple(buffers))


def sgd(decays: bool, nesterov: bool, scalars: Tensor, weight: Tensor, g: Tensor, m: Tensor | None = None) -> None:
    if decays:
        g = g.addcmul(weight, scalars[1])
    if m is not None:
        momentum, share = scalars[2:]
        m.mul_(momentum).addcmul_(g, share)
        g = g.addcmul(m, momentum) if nesterov else m
    weight.addcmul_(g, scalars[0], value=-1)


def prepare_adam(group: dict[str, Any], states: dict[Tensor, Any], weight: Tensor) -> Update:
    """Create the parameter's state if it has none and count the step, as torch's step would."""
    if not (state := states[weight]):
        state["step"] = torch.zeros((), dtype=_get_scalar_dtype(), device="cpu")
        state["exp_avg"], state["exp_avg_sq"] = torch.zeros_like(weight), torch.zeros_like(weight)
    step = state["step"].item() + 1
    state["step"].fill_(step)
    rate, decay, (beta1, beta2) = group["lr"], group["weight_decay"], group["betas"]
    is_decoupled = group["decoupled_weight_decay"]
    scalars = (
        *(1 - rate * decay if is_decoupled else decay, beta1, 1 - beta1, beta2, 1 - beta2),
        *((1 - beta2**step) ** -0.5, group["eps"], rate / (1 - beta1**step)),
    )
    return Update(adam, (bool(decay), is_decoupled), scalars, (state["exp_avg"], state["exp_avg_sq"]))


def adam(decays: bool, is_decoupled: bool, scalars: Tensor, weight: Tensor, g: Tensor, m: Tensor, v: Tensor) -> None:
    decay, beta1, share1, beta2, share2, bias_correction, eps, step_size = scalars
    if decays and is_decoupled:
        weight.mul_(decay)
    elif decays:
        g = g.addcmul(weight, decay)
    m.mul_(beta1).addcmul_(g, share1)
    v.mul_(beta2).addcmul_(g * share2, g)
    weight.addcdiv_(m * step_size, v.sqrt().mul_(bias_correction).add_(eps), value=-1)


PREPARE: dict[type, Callable[..., Update]] = {SGD: prepare_sgd, Adam: prepare_adam, AdamW: prepare_adam}
UNSUPPORTED = ("amsgrad", "maximize", "capturable", "differentiable", "fused")


def is_supported(optimizer: Optimizer) -> bool:
    groups = optimizer.param_groups
    return type(optimizer) in PREPARE and not any(group.get(name) for group in groups for name in UNSUPPORTED)
