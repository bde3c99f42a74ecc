"""Checks the tensors of a received message before they enter the model."""

from __future__ import annotations

from collections.abc import Iterable

import torch
from torch import Tensor

from lightning_fed.features.fault_tolerance.network.links import MOST_WEIGHT, Received

LARGEST = 1e290  # the sum of larger entries, such as a float64 mask of `finfo.min`, can overflow


class Contents:
    """Numbers must be finite, except for entries of buffers that were not at the start, as in an attention mask."""

    def __init__(self) -> None:
        self._exempt: dict[int, Tensor] = {}  # columns, by the length of a vector

    def exempt(self, buffers: Tensor, starts: Iterable[int]) -> None:
        """Take note of the initial buffers ``[B]``, which follow one of these numbers of parameters in a vector."""
        columns = (buffers.cpu().double().abs() < LARGEST).logical_not().nonzero().flatten()
        self._exempt = {start + len(buffers): start + columns for start in starts if len(columns)}

    def are_finite(self, vectors: Tensor) -> bool:
        if (columns := self._exempt.get(vectors.shape[-1] if vectors.ndim else 0)) is not None:
            vectors = vectors.index_fill(-1, columns.to(vectors.device), 0)
        return bool(vectors.sum(dtype=torch.float64).isfinite())

    def are_alike(self, vector: Tensor, like: Tensor) -> bool:
        """Whether a vector is finite, and of the shape and dtype of another one."""
        return (vector.shape, vector.dtype) == (like.shape, like.dtype) and self.are_finite(vector)

    def holds(self, message: Received, dtype: torch.dtype, *shape: int) -> bool:
        """Whether a message has one tensor, of this shape and with numbers that are finite in a dtype."""
        if [tensor.shape for tensor in message.tensors] != [shape] or not message.tensors[0].is_floating_point():
            return False
        return self.are_finite(message.tensors[0].to(dtype))

    def holds_sum(self, message: Received, like: Tensor) -> bool:
        """Whether it has a weighted sum of rows like a given one, and the weight, by which it can be divided."""
        weight = message.header.get("weight")
        if not isinstance(weight, (int, float)) or not 0 <= weight <= MOST_WEIGHT:
            return False
        mean = [tensor / weight if weight else tensor for tensor in message.tensors]
        return self.holds(Received(message.sender, message.header, mean), like.dtype, len(like))
