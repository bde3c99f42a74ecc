"""What a row is: a client's whole parameters, unless the sharding feature replaces this object."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from lightning_fed.federation.clients.mixed_rows import rows_for
from lightning_fed.federation.clients.rows import Rows

Shape = Sequence[int]


class Unsharded:
    """The ``size`` ranks that hold a client's row together, of which this one has the number ``index``."""

    index, size = 0, 1

    def rows(self, *args: Any, **kwargs: Any) -> Rows:
        return rows_for(*args, **kwargs)

    def run(self, step: Callable[[], Any]) -> Any:
        """Run a step of the module."""
        return step()

    def reduce(self, tensor: Tensor) -> Tensor:
        return tensor

    def pending_weight(self, weight: float) -> float:
        """The part of a replica's weight that is applied to its gradients after the backward pass."""
        return weight

    def part_of(self, whole: Tensor, dim: int = 0) -> Tensor:
        return whole

    def part_of_rows(self, rows: Tensor, shapes: Sequence[Shape]) -> Tensor:
        return rows

    def local_shape(self, shape: Shape) -> torch.Size:
        return torch.Size(shape)

    def distributed(self, part: Tensor, shape: Shape) -> Tensor:
        """The tensor of which this rank has ``part``."""
        return part
