"""Carries state that has a number for each column of a row over to wider rows."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from lightning_fed.compression import Layer


class Columns:
    """Where the old columns are among the new ones, for several kinds of row.

    Args:
        *layouts: the old and the new layers of each kind.

    Attributes:
        has_padded: some state had no initial value for the new columns, and got zeros.
        has_restarted: some state depends on the layers in another way, and got its initial value.
    """

    def __init__(self, *layouts: tuple[Sequence[Layer], Sequence[Layer]]) -> None:
        self._old = {(layer.name, layer.shape) for old, _ in layouts for layer in old}
        new = {(layer.name, layer.shape) for _, layers in layouts for layer in layers}
        self._masks = [(mask_of(old, new), ~self.new_in(layers)) for old, layers in layouts if old != layers]
        self.has_padded = self.has_restarted = False

    def new_in(self, layers: Sequence[Layer]) -> Tensor:
        """Which columns of such a row are new."""
        return ~mask_of(layers, self._old)

    def widened(self, old: Any, initial: Any) -> Any:
        """A nested value whose rows have their ``initial`` values in the new columns."""
        if isinstance(old, dict):
            initial = initial if isinstance(initial, dict) else {}
            return {key: self.widened(value, initial.get(key)) for key, value in old.items()}
        if type(old) in (list, tuple):
            is_alike = type(initial) is type(old) and len(initial) == len(old)
            return type(old)(map(self.widened, old, initial if is_alike else [None] * len(old)))
        has_initial = isinstance(old, Tensor) and isinstance(initial, Tensor) and initial.dim() == old.dim()
        if not (isinstance(old, Tensor) and old.dim()) or (has_initial and old.shape[-1] == initial.shape[-1]):
            return old
        for kept, placed in self._masks:
            if len(kept) == old.shape[-1] and (not has_initial or len(placed) == initial.shape[-1]):
                is_initialized = has_initial and initial.shape[:-1] == old.shape[:-1]
                wide = initial.to(old, copy=True) if is_initialized else old.new_zeros((*old.shape[:-1], len(placed)))
                wide[..., placed] = old[..., kept]
                self.has_padded |= not is_initialized
                return wide
        if has_initial and initial.numel():
            self.has_restarted = True
            return initial
        return old


def mask_of(layers: Sequence[Layer], wanted: set[tuple[str, torch.Size]]) -> Tensor:
    flags = torch.tensor([(layer.name, layer.shape) in wanted for layer in layers], dtype=torch.bool)
    return flags.repeat_interleave(torch.tensor([layer.size for layer in layers], dtype=torch.int64))
