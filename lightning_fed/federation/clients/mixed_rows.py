"""Rows for tensors of several dtypes, such as float32 adapters beside a bfloat16 head."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from lightning_fed.federation.clients.rows import Rows, Shown


class Cast(NamedTuple):
    """A tensor with a narrower dtype than its row.

    Attributes:
        view: its part of the bound row.
        copy: the rounded values that the module uses.
        synced: what ``copy`` held after the last synchronization.
    """

    view: Tensor
    copy: Tensor
    synced: Tensor


class MixedRows(Rows):
    """Rows in the dtype to which all tensors promote. Narrower tensors keep their dtype, as copies instead of views."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        self._casts: list[Cast] = []
        super().__init__(*args, **kwargs)

    @property
    def bound(self) -> Tensor:
        self.sync()
        return super().bound

    @torch.inference_mode()  # evaluation may have bound inference tensors
    def sync(self) -> None:
        # Elements that the module has not changed keep the row's precision, so rounding never counts as an update.
        for view, copy, synced in self._casts:
            view.copy_(torch.where((copy == synced) | synced.isnan(), view, copy))
            synced.copy_(copy.copy_(view))

    def rounded(self, vector: Tensor) -> Tensor:
        parts = vector.split([template.numel() for template in self.templates])
        return torch.cat([part.to(tensor.dtype) for part, tensor in zip(parts, self.tensors)])

    def _show(self, numbers: Tensor, shown: Shown) -> None:
        self.sync()
        copies = [view.to(tensor.dtype) for view, tensor in zip(shown.views, self.tensors)]
        self._casts = [Cast(view, copy, copy.clone()) for view, copy in zip(shown.views, copies) if copy is not view]
        super()._show(numbers, Shown(copies))

    def _store(self) -> None:
        self.sync()
        super()._store()

    def take_over(self) -> None:
        super().take_over()
        self.sync()

    def release(self) -> None:
        self.sync()
        self._casts = []
        super().release()


def rows_for(tensors: Sequence[Tensor], *args: Any, **kwargs: Any) -> Rows:
    """The kind of rows that these tensors need; arguments as of :class:`Rows`."""
    kind = MixedRows if len({tensor.dtype for tensor in tensors}) > 1 else Rows
    return kind(tensors, *args, **kwargs)
