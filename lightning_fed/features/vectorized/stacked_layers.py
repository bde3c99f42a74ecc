"""Layers for a vectorized group, where vmap's general rule is slow, knows no mixed precision, or is wrong.

Each function returns NotImplemented for arguments that it leaves to vmap.
Shapes: M = clients of a group, B = samples of a minibatch, C = channels.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor
from torch._functorch.pyfunctorch import VmapInterpreter

from lightning_fed.features.vectorized.below_vmap import Below, all_stacked, batched, unwrapped


class _StackedLinear(torch.autograd.Function):
    """``y_m = x_m w_m^T (+ b_m)`` for x ``[M, T, in]``, w ``[M, out, in]``, b ``[M, out]``.

    The gradient of w comes out in the layout of w: autograd's own would be transposed, and copied when it lands.
    """

    @staticmethod
    def forward(ctx: Any, x: Tensor, w: Tensor, b: Tensor | None) -> Tensor:
        ctx.save_for_backward(x, w)
        if b is None:
            return torch.bmm(x, w.transpose(1, 2))
        return torch.baddbmm(b.unsqueeze(1), x, w.transpose(1, 2))

    @staticmethod
    def backward(ctx: Any, dy: Tensor) -> tuple[Tensor | None, Tensor | None, Tensor | None]:
        x, w = ctx.saved_tensors
        needs_x, needs_w, needs_b = ctx.needs_input_grad
        dx = torch.bmm(dy, w) if needs_x else None
        dw = torch.bmm(dy.transpose(1, 2), x) if needs_w else None
        return dx, dw, dy.sum(1) if needs_b else None


def stacked_linear(vmap: VmapInterpreter, input: Any, weight: Any, bias: Any = None) -> Any:
    """``F.linear`` with a weight of each client's own; NotImplemented for anything else."""
    if (arguments := all_stacked(vmap, input, weight, bias)) is None:
        return NotImplemented
    x, w, b = arguments
    if w.dim() != 3 or (b is not None and b.shape != w.shape[:2]):
        return NotImplemented
    device = x.device.type
    is_mixed = torch.is_autocast_enabled(device)
    with Below(), torch.autocast(device, enabled=False) if is_mixed else nullcontext():
        if is_mixed:
            dtype = torch.get_autocast_dtype(device)
            x, w, b = x.to(dtype), w.to(dtype), b if b is None else b.to(dtype)
        y = _StackedLinear.apply(x if x.dim() == 3 else x.reshape(len(x), -1, x.shape[-1]), w, b)
        if x.dim() != 3:
            y = y.reshape(*x.shape[:-1], w.shape[1])
    return batched(vmap, y)


def side_by_side(x_MBC: Tensor) -> Tensor:
    """``[B, M * C, ...]``: the channels of all clients."""
    return x_MBC.transpose(0, 1).flatten(1, 2)


def apart(y: Tensor, num_clients: int) -> Tensor:
    """Inverse of :func:`side_by_side`, as a view."""
    return y.unflatten(1, (num_clients, -1)).transpose(0, 1)


def is_interleaved(x: Tensor) -> bool:
    """Whether images ``[M, B, C, H, W]`` are laid out as :func:`stacked_conv2d` returns them."""
    return x.dim() == 5 and x.stride(0) < x.stride(-1)


def stacked_conv2d(
    vmap: VmapInterpreter,
    input: Any,
    weight: Any,
    bias: Any = None,
    stride: Any = 1,
    padding: Any = 0,
    dilation: Any = 1,
    groups: int = 1,
) -> Any:
    """``F.conv2d`` on a CPU as one grouped convolution in channels-last layout.

    The CPU kernels vectorize over the innermost dimension, which the channels of one small network do not fill.
    """
    if (arguments := all_stacked(vmap, input, weight, bias)) is None:
        return NotImplemented
    x, w, b = arguments
    if x.dim() != 5 or not x.is_cpu:
        return NotImplemented
    with Below():
        images = side_by_side(x).contiguous(memory_format=torch.channels_last)
        y = F.conv2d(
            images,
            w.flatten(0, 1),
            b if b is None else b.flatten().contiguous(),
            stride,
            padding,
            dilation,
            groups * len(x),
        )
        y = apart(y, len(x))
    return batched(vmap, y)


def stacked_pooling(pool: Callable[..., Any], vmap: VmapInterpreter, input: Any, *args: Any, **kwargs: Any) -> Any:
    """Pooling that keeps the layout of :func:`stacked_conv2d`."""
    if (x := unwrapped(vmap, input)) is None or not is_interleaved(x):
        return NotImplemented
    with Below():
        y = apart(pool(side_by_side(x), *args, **kwargs), len(x))
    return batched(vmap, y)


def stacked_batch_norm(
    vmap: VmapInterpreter,
    input: Any,
    running_mean: Any,
    running_var: Any,
    weight: Any = None,
    bias: Any = None,
    training: bool = False,
    momentum: float = 0.1,
    eps: float = 1e-5,
) -> Any:
    """``F.batch_norm`` with the channels of all clients side by side; NotImplemented if clients share something."""
    if (arguments := all_stacked(vmap, input, running_mean, running_var, weight, bias)) is None:
        return NotImplemented
    x, *of_channels = arguments
    if any(tensor is not None and not tensor.is_contiguous() for tensor in of_channels[:2]):
        return NotImplemented  # whose update in place would be lost
    with Below():
        # In channels-last layout, torch's CPU gradient is wrong for strided weights, and for views of a single image.
        mean, variance, w, b = (tensor if tensor is None else tensor.flatten().contiguous() for tensor in of_channels)
        channels = side_by_side(x)
        images = channels.flatten(2) if len(channels) == 1 and channels.dim() > 3 else channels
        y = F.batch_norm(images, mean, variance, w, b, training, momentum, eps)
        y = apart(y if images is channels else y.reshape(channels.shape), len(x))
    return batched(vmap, y)


def stacked_group_norm(
    vmap: VmapInterpreter, input: Any, num_groups: int, weight: Any = None, bias: Any = None, eps: float = 1e-5
) -> Any:
    """``F.group_norm`` that keeps the layout of :func:`stacked_conv2d`."""
    if (arguments := all_stacked(vmap, input, weight, bias)) is None or not is_interleaved(arguments[0]):
        return NotImplemented
    x, *affine = arguments
    if x.dtype not in (torch.float32, torch.float64) or (torch.is_grad_enabled() and not x.requires_grad):
        return NotImplemented
    with Below():
        w, b = (tensor if tensor is None else tensor.flatten().contiguous() for tensor in affine)
        images, groups = side_by_side(x), num_groups * len(x)
        # Torch's channels-last kernel loses the variance to cancellation unless each group's mean is near zero.
        means = images.detach().mean((2, 3), keepdim=True).unflatten(1, (groups, -1))
        centered = images - means.mean(2, keepdim=True).expand_as(means).flatten(1, 2)
        y = apart(F.group_norm(centered, groups, w, b, eps), len(x))
    return batched(vmap, y)


def stacked_cross_entropy(
    vmap: VmapInterpreter,
    input: Any,
    target: Any,
    weight: Any = None,
    size_average: Any = None,
    ignore_index: int = -100,
    reduce: Any = None,
    reduction: str = "mean",
    label_smoothing: float = 0.0,
) -> Any:
    """``F.cross_entropy`` of each client's logits ``[B, classes]`` and labels ``[B]``; NotImplemented for others."""
    x, y = unwrapped(vmap, input), unwrapped(vmap, target)
    plain = weight is None and size_average is None and reduce is None and reduction == "mean"
    if not plain or x is None or y is None or x.dim() != 3 or y.dim() != 2 or y.is_floating_point():
        return NotImplemented
    with Below():
        losses = F.cross_entropy(
            x.flatten(0, 1),
            y.flatten(),
            ignore_index=ignore_index,
            reduction="none",
            label_smoothing=label_smoothing,
        ).view(y.shape)
        mean = losses.sum(1) / (y != ignore_index).sum(1)
    return batched(vmap, mean)


def stacked_embedding(
    vmap: VmapInterpreter,
    input: Any,
    weight: Any,
    padding_idx: int | None = None,
    *args: Any,
    **settings: Any,
) -> Any:
    """``F.embedding`` with padding, which vmap's rule knows of the first client alone; NotImplemented without."""
    if padding_idx is None:
        return NotImplemented
    found = F.embedding(input, weight, None, *args, **settings)
    is_padding = input == padding_idx % len(weight)
    return torch.where(is_padding.unsqueeze(-1), found.detach(), found)


STACKED_FUNCTIONS: dict[Any, Callable[..., Any]] = {
    F.linear: stacked_linear,
    F.conv2d: stacked_conv2d,
    **{pool: partial(stacked_pooling, pool) for pool in (F.max_pool2d, torch.max_pool2d, F.avg_pool2d)},
    F.batch_norm: stacked_batch_norm,
    F.group_norm: stacked_group_norm,
    F.cross_entropy: stacked_cross_entropy,
    F.embedding: stacked_embedding,
}
