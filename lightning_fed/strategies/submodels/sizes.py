"""The sizes of clients' sub-models, and pruning by magnitude."""

import math
from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from lightning_fed.checks import check_numbers


def fractions_of(setting: str, values: Sequence[float]) -> list[float]:
    """A setting that lists one or more numbers in (0, 1]."""
    if not isinstance(values, (list, tuple)) or not values:
        raise ValueError(f"{setting}={values!r} must be a list of numbers in (0, 1], such as [1.0, 0.5].")
    for value in values:
        check_numbers("(0, 1]", **{setting: value})
    return [*values]


def kept(fraction: float, size: int) -> int:
    """``ceil(fraction * size)``, at least 1; 0.07 of 100 is 7, although the product is rounded up."""
    return max(1, math.ceil(round(fraction * size, 6)))


def largest(weight: Tensor, fraction: float) -> Tensor:
    """The mask of the elements of largest magnitude; the earlier ones win ties."""
    order = weight.flatten().abs().argsort(descending=True, stable=True)
    mask = torch.zeros_like(order, dtype=torch.bool)
    return mask.index_fill_(0, order[: kept(fraction, len(order))], True).view(weight.shape)


def keep_directions(masks: Mapping[str, Tensor], weights: Mapping[str, Tensor]) -> None:
    """Weight normalization divides each row by its norm, so a row that would be empty keeps its largest element."""
    for name, mask in masks.items():
        magnitude = weights.get(name[:-1] + ("0" if name.endswith(".original1") else "g"))
        if magnitude is not None and name.endswith((".original1", "_v")):
            dims = [dim for dim in range(mask.dim()) if not magnitude.dim() or magnitude.shape[dim] == 1]
            sizes = weights[name].abs().to(mask.device)
            mask |= (sizes == sizes.amax(dims, keepdim=True)) & ~mask.any(dims, keepdim=True)


def bitmap_bytes(weight: Tensor) -> int:
    """The size of a mask with one bit per element."""
    return math.ceil(weight.numel() / 8)
