"""Aligned copies of parameters whose place in a row is not aligned.

Rows have no padding, so a parameter that follows one of odd size starts off the 16-byte boundary that vectorized
kernels, CUDA graphs and ``view_as_complex`` need. User code gets a copy of such a parameter. Only one side is current
at a time: the copy is written back, and the parameter becomes a view again, before the engine uses the row.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

PARAMETER_ALIGNMENT = 16


class AlignedCopies:
    """The copies for one vector, or for the rows that are bound in turn. Their addresses stay while they are used.

    Args:
        are_stacked: the first dimension counts clients, and each client's part is aligned.
    """

    def __init__(self, are_stacked: bool = False) -> None:
        self._are_stacked = are_stacked
        self._copies: dict[int, Tensor] = {}  # by the parameter's index
        self._in_use: list[tuple[Tensor, Tensor, Tensor]] = []  # parameter, view, copy

    @property
    def are_in_use(self) -> bool:
        return bool(self._in_use)

    def use(self, parameters: Sequence[Tensor], views: Sequence[Tensor], indices: Sequence[int]) -> None:
        """Point these parameters at copies of their views, except those whose storage user code has replaced."""
        for index in indices:
            parameter, view = parameters[index], views[index]
            if not has_left(parameter, view):
                if index not in self._copies:
                    self._copies[index] = self._allocate(view)
                parameter.data = self._copies[index]
                self._in_use.append((parameter, view, self._copies[index]))
        copy_all([(copy, view) for _, view, copy in self._in_use])

    def write_back(self) -> None:
        """Undo :meth:`use`, and keep what was written into the copies."""
        if not self._in_use:
            return
        copy_all([(view, copy) for _, view, copy in self._in_use])
        for parameter, view, copy in self._in_use:
            if not has_left(parameter, copy):
                parameter.data = view
            else:  # user code may keep the storage that it has replaced
                self._copies = {index: each for index, each in self._copies.items() if each is not copy}
        self._in_use = []

    @torch.inference_mode(False)
    def _allocate(self, view: Tensor) -> Tensor:
        if not self._are_stacked:
            return view.new_empty(view.shape)
        size = view[0].numel()
        return view.new_empty(len(view), size + -size % PARAMETER_ALIGNMENT)[:, :size].view(view.shape)


def has_left(tensor: Tensor, view: Tensor) -> bool:
    """Whether a tensor was given other memory than a view's, or the same in another order, as by a transposition."""
    return tensor.data_ptr() != view.data_ptr() or (tensor.stride() != view.stride() and tensor.shape == view.shape)


def copy_all(pairs: list[tuple[Tensor, Tensor]]) -> None:
    """Copy the second tensor of each pair into the first, with one kernel launch."""
    if pairs:
        with torch.inference_mode():  # evaluation may have bound inference tensors
            targets, sources = zip(*pairs)
            torch._foreach_copy_(targets, sources)
