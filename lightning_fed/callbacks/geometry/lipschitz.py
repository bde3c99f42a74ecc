"""How much a small change of the input can change the output: bounds of a network's local Lipschitz constant.

The constant of a sample is the largest ``max_k sum_j |df_k / dx_j|`` in the box ``|x' - x| <= epsilon``: no output
moves by more than that times the largest change of an input number. It is found from below by looking at points of the
box, and from above by interval arithmetic, which holds for all of them.

Shapes: B = samples, K = outputs, x = the inputs of a layer.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from copy import deepcopy
from functools import partial

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm
from torch.nn.modules.conv import _ConvNd

LINEAR = (nn.Linear, _ConvNd, _BatchNorm, nn.AvgPool1d, nn.AvgPool2d, nn.AdaptiveAvgPool1d, nn.AdaptiveAvgPool2d)
SAME = (nn.Flatten, nn.Unflatten, nn.Identity, nn.Dropout, nn.Dropout1d, nn.Dropout2d)
RISING = (nn.ReLU, nn.LeakyReLU)  # the larger the input, the larger the slope
FADING = (nn.Tanh, nn.Sigmoid)  # the farther from zero, the smaller the slope


def sampled_bound(network: Callable[[Tensor], Tensor], x: Tensor, epsilon: float, points: int) -> Tensor:
    """A lower bound for each sample: the largest sum at x and at random points of its box.

    Args:
        network: treats samples apart from each other, as in evaluation mode. K backward passes a point.
        x: inputs ``[B, ...]``.
        epsilon: half the side of the box.
        points: x itself is the first one.

    Returns:
        ``[B]``.
    """
    largest = x.new_zeros(len(x))
    for point in range(points):
        shift = epsilon * (2 * torch.rand_like(x) - 1) if point else 0
        inputs = (x + shift).detach().requires_grad_()
        outputs = network(inputs).flatten(1)
        for output in outputs.unbind(dim=1):
            (slopes,) = torch.autograd.grad(output.sum(), inputs, retain_graph=True)
            largest = torch.maximum(largest, slopes.abs().flatten(1).sum(dim=1))
    return largest


@torch.no_grad()
def interval_bound(layers: nn.Sequential, x: Tensor, epsilon: float) -> Tensor:
    """An upper bound for each sample, ``[B]``: exact where no unit can change its slope within the box, else too large.

    Inputs of layers, and entries of the Jacobian, are known as ``centre +- radius``.

    Args:
        layers: in evaluation mode.
        x: inputs ``[B, ...]``.
        epsilon: half the side of the box.

    Raises:
        TypeError: naming a layer for which there is no rule.
    """
    centre, radius = x, torch.full_like(x, epsilon)
    way_back: list[Callable[[Tensor, Tensor], tuple[Tensor, Tensor]]] = []
    for layer in leaves(layers):
        if isinstance(layer, RISING + FADING):
            low, high = centre - radius, centre + radius
            way_back.append(partial(through_activation, *slopes_between(layer, low, high)))
            low, high = layer(low), layer(high)
            centre, radius = (low + high) / 2, (high - low) / 2
        else:
            absolute = magnitudes(layer)
            way_back.append(partial(through_linear, layer, absolute, centre.shape))
            centre, radius = layer(centre), absolute(radius)
    # The Jacobian of what follows, a row for each output of each sample: [B * K, ...].
    outputs = centre[0].numel()
    rows = torch.eye(outputs).to(centre).repeat(len(x), 1).view(-1, *centre.shape[1:])
    errors = torch.zeros_like(rows)
    for step in reversed(way_back):
        rows, errors = step(rows, errors)
    return (rows.abs() + errors).flatten(1).sum(dim=1).view(len(x), outputs).amax(dim=1)


def leaves(layers: nn.Module) -> Iterator[nn.Module]:
    """The layers of nested ``nn.Sequential``, in order.

    Raises:
        TypeError: for a layer of another kind than those that have a rule.
    """
    if isinstance(layers, nn.Sequential):
        for layer in layers:
            yield from leaves(layer)
    elif isinstance(layers, LINEAR) and {*dict(layers.named_parameters())} - {"weight", "bias"}:
        raise TypeError(f"interval arithmetic is not implemented for a pruned or parametrized {type(layers).__name__}")
    elif isinstance(layers, LINEAR + SAME + RISING + FADING):
        yield layers
    else:
        raise TypeError(f"interval arithmetic is not implemented for {type(layers).__name__}")


def magnitudes(layer: nn.Module) -> nn.Module:
    """``|A|`` of a layer ``A x + b``: what it makes of the radius of its inputs."""
    layer = deepcopy(layer)
    for name, value in [*layer.named_parameters(), *layer.named_buffers()]:
        value.copy_(value.abs() if name in ("weight", "running_var") else torch.zeros_like(value))
    return layer


def slopes_between(activation: nn.Module, low: Tensor, high: Tensor) -> tuple[Tensor, Tensor]:
    """Centre and radius of the slopes that an activation has between two points, for each number."""
    steepest, flattest = high, low
    if isinstance(activation, FADING):
        steepest = torch.zeros_like(low).clamp(low, high)
        flattest = torch.where(low + high > 0, high, low)
    most, least = slope_at(activation, steepest), slope_at(activation, flattest)
    return (most + least) / 2, (most - least) / 2


def slope_at(activation: nn.Module, x: Tensor) -> Tensor:
    with torch.enable_grad():
        x = x.detach().requires_grad_()
        return torch.autograd.grad(activation(x).sum(), x)[0]


def through_activation(slope: Tensor, spread: Tensor, rows: Tensor, errors: Tensor) -> tuple[Tensor, Tensor]:
    """Multiply rows ``[B * K, ...]`` with the slopes of their samples ``[B, ...]``."""
    slope, spread = (each.repeat_interleave(len(rows) // len(each), dim=0) for each in (slope, spread))
    return slope * rows, (slope + spread) * errors + spread * rows.abs()


def through_linear(
    layer: nn.Module, absolute: nn.Module, shape: torch.Size, rows: Tensor, errors: Tensor
) -> tuple[Tensor, Tensor]:
    """Multiply rows with the matrix of a layer that has inputs of this shape, and errors with its magnitudes."""
    return pulled_back(layer, shape, rows), pulled_back(absolute, shape, errors)


def pulled_back(layer: nn.Module, shape: torch.Size, rows: Tensor) -> Tensor:
    """``r A`` of a layer ``A x + b``."""
    with torch.enable_grad():
        x = rows.new_zeros(len(rows), *shape[1:], requires_grad=True)
        return torch.autograd.grad(layer(x), x, rows)[0]
