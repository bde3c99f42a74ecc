"""The infinite entries of float buffers, as in an attention mask, which mixing by differences turns into NaN."""

from __future__ import annotations

import torch
from torch import Tensor


class InfiniteEntries:
    """Those of the buffers ``initial`` ``[B]``, with which the fit begins."""

    def __init__(self, initial: Tensor) -> None:
        self._values = initial.where(initial.isinf(), torch.nan) if len(initial) and initial.isinf().any() else None

    def __bool__(self) -> bool:
        return self._values is not None

    def restore(self, buffers: Tensor) -> None:
        """Put them back into ``[C, B]`` where mixing has left NaN."""
        if self._values is not None:
            buffers.copy_(torch.where(buffers.isnan(), self._values.to(buffers), buffers))
