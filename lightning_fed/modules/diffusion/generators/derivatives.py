"""Derivatives of networks along a path, by forward-mode differentiation."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext

import torch
from torch import Tensor, nn
from torch.nn.attention import SDPBackend, sdpa_kernel


def derivative_along(
    function: Callable[..., Tensor], point: tuple[Tensor, ...], direction: tuple[Tensor, ...]
) -> tuple[Tensor, Tensor]:
    """The value of a function, and how fast it changes when its arguments move.

    Both have the same dropout mask. On a CPU they are taken in the precision of the arguments, whatever the Trainer's.

    Args:
        function: of tensors.
        point: its arguments.
        direction: how fast each of them moves.

    Returns:
        ``function(*point)`` with its gradient, and the derivative without one.
    """
    # The other kernels of attention have no forward mode, and on CPUs GroupNorm has none in bfloat16.
    precision = torch.autocast("cpu", enabled=False) if point[0].device.type == "cpu" else nullcontext()
    with sdpa_kernel(SDPBackend.MATH), precision:
        value, derivative = torch.func.jvp(function, point, direction)
    return value, derivative.detach()


def check_forward_mode(network: nn.Module) -> None:
    """Refuse a network that computes layers again for its gradient, which forward-mode differentiation cannot pass.

    Raises:
        ValueError: with the way out.
    """
    if getattr(network, "is_gradient_checkpointing", False):
        raise ValueError(
            "the network has gradient checkpointing, which does not support the forward-mode derivatives that this "
            "module needs: call network.disable_gradient_checkpointing()."
        )
