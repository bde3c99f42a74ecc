"""Float buffers that hold unit vectors, such as a codebook of directions: their mean over clients is made one again.

Nobody declares them. They are vectors of norm 1 when the fit begins, and on every client when a round ends.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from copy import copy
from itertools import accumulate
from typing import Any, NamedTuple

import torch
from torch import Tensor

from lightning_fed.compression import Layer

TOLERANCE = 1e-3


class UnitVectors:
    """Those among the float buffers of a federation.

    Args:
        layers: the buffers.
        initial: their numbers when the fit begins, ``[B]``.
    """

    def __init__(self, layers: Sequence[Layer], initial: Tensor) -> None:
        ends = accumulate(layer.size for layer in layers)
        matrices = [(slice(end - like.size, end), like.shape) for like, end in zip(layers, ends) if len(like.shape) > 1]
        places = [Place(where, shape, -dim - 1) for where, shape in matrices for dim in range(len(shape))]
        self._places = [place for place in places if place.has_unit_vectors(initial)]

    def __bool__(self) -> bool:
        return bool(self._places)

    def kept_by(self, buffers: Tensor, gather: Callable[[Any], list[Any]]) -> UnitVectors:
        """Those that still have norm 1 on all clients; a collective call if there are unit vectors.

        Args:
            buffers: of this rank's clients, ``[C, B]``.
            gather: what each rank says.
        """
        kept = copy(self)
        if self._places:
            answers = gather([place.has_unit_vectors(buffers) for place in self._places])
            kept._places = [place for place, *yes in zip(self._places, *answers) if all(yes)]
        return kept

    @torch.no_grad()
    def restore(self, buffers: Tensor) -> None:
        """Give the vectors among ``[..., B]`` the norm 1 again, in place."""
        for place in self._places:
            norms = place.norms(buffers)
            is_off = ((norms - 1).abs() > TOLERANCE) & (norms > 0)
            place.view(buffers).div_(torch.where(is_off, norms, 1.0))


class Place(NamedTuple):
    """Where vectors are: in which buffer, and along which of its dimensions."""

    where: slice
    shape: torch.Size
    dim: int

    def view(self, buffers: Tensor) -> Tensor:
        """``[..., *shape]`` of ``[..., B]``."""
        return buffers[..., self.where].unflatten(-1, self.shape)

    def norms(self, buffers: Tensor) -> Tensor:
        return self.view(buffers).norm(dim=self.dim, keepdim=True)

    def has_unit_vectors(self, buffers: Tensor) -> bool:
        return bool(((self.norms(buffers) - 1).abs() < TOLERANCE).all())
