"""Tells that a tensor is unchanged without reading it.

Comparing values makes the host wait for a GPU, and for a pretrained base model it takes longer than a training step.

In-place operations increment a tensor's version counter, except through ``tensor.data``, which momentum teachers and
target networks commonly use. So while tensors are tracked, ``Tensor.data`` also counts the accesses to their
storage. A tensor with the same version and the same count has not been written by an ordinary torch operation.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import torch
from torch import Tensor

from lightning_fed._lightning.patches import Patches


class WriteTracker:
    """Counts the uses of ``tensor.data`` by storage. ``Tensor.data`` is patched while any tensor is tracked."""

    def __init__(self) -> None:
        self._accesses: dict[int, int] = {}  # by storage address
        self._patches = Patches()

    def track(self, tensor: Tensor) -> int:
        """Start or continue counting for a plain tensor; returns its count."""
        if not self._accesses:
            self._patches.set(Tensor, "data", counting_accesses(self._accesses))
        return self._accesses.setdefault(tensor.untyped_storage().data_ptr(), 0)

    def accesses(self, tensor: Tensor) -> int | None:
        return self._accesses.get(tensor.untyped_storage().data_ptr())

    def close(self) -> None:
        """Forget all counts and restore ``Tensor.data``."""
        self._patches.close()
        self._accesses = {}


def is_plain(tensor: Tensor) -> bool:
    return type(tensor) in (Tensor, torch.nn.Parameter) and tensor.layout == torch.strided


def counting_accesses(accesses: dict[int, int]) -> property:
    """A ``Tensor.data`` that counts its uses on the storages whose addresses are keys of ``accesses``."""
    original: Any = Tensor.data

    def data(tensor: Tensor) -> Any:
        if is_plain(tensor):
            with suppress(RuntimeError):  # tensors under vmap have no storage
                if (address := tensor.untyped_storage().data_ptr()) in accesses:
                    accesses[address] += 1
        return original.__get__(tensor)

    return property(torch.compiler.disable(data), original.__set__)
