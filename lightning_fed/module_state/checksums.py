"""Detects changes of tensors without keeping a copy: by their version counters, or by checksums of their bits."""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Sequence
from typing import Any

import torch
from torch import Tensor

from lightning_fed.module_state.tensor_subclasses import local_part

LANES = 1021  # a prime, so that swapping rows of a weight moves them to other lanes
SHORT = 2**20  # bytes, up to which copying a tensor is faster than adding it up
INTEGERS = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


def mark(tensor: Tensor | None) -> tuple[int, ...]:
    """Changes when a tensor or its memory is replaced, and with each write that autograd records."""
    if tensor is None:
        return ()
    address = local_part(tensor).data_ptr() if tensor.layout == torch.strided else 0
    return id(tensor), address, 0 if tensor.is_inference() else tensor._version


class Checksum:
    """Of the present values of some vectors.

    Args:
        vectors: which may be written from now on.
        waits: if False and the vectors are on a GPU, the comparison stays there, so the host does not wait for it.
    """

    def __init__(self, vectors: Sequence[Tensor], *, waits: bool = True) -> None:
        self.vectors = vectors
        self._is_on_gpu = not waits and {vector.is_cuda for vector in vectors if vector.numel()} == {True}
        self._before = self._now()

    def _now(self) -> Any:
        vectors = [vector for vector in self.vectors if vector.numel()]
        if not self._is_on_gpu:
            return [*map(fingerprint, vectors)]
        short = [bytes_of(vector) for vector in vectors if vector.nbytes <= SHORT]  # joined, to save kernel launches
        long = [vector for vector in vectors if vector.nbytes > SHORT]
        return torch.stack([*map(checksum, [torch.cat(short), *long] if short else long)])

    def has_changed(self) -> Tensor | bool:
        differs = self._before != self._now()
        return differs.any() if self._is_on_gpu else differs


def bytes_of(tensor: Tensor) -> Tensor:
    """The bytes of a dense tensor, as a vector."""
    flat = tensor.detach().resolve_conj().flatten()
    return (flat if flat.stride() == (1,) else flat.clone(memory_format=torch.contiguous_format)).view(torch.uint8)


def crc32(tensors: Iterable[Tensor]) -> int:
    """Of the bytes of dense tensors. Unlike the other checksums, it is stored in checkpoints."""
    result = 0
    for tensor in tensors:
        result = zlib.crc32(bytes_of(tensor).cpu().numpy().data, result)
    return result


def fingerprint(tensor: Tensor) -> int | bytes:
    """A value on the host that changes with a tensor's bits."""
    return bytes_of(tensor).cpu().numpy().tobytes() if tensor.nbytes <= SHORT else int(checksum(tensor))


def checksum(numbers: Tensor) -> Tensor:
    """An int64 scalar that depends on all bits of a tensor; it stays on the tensor's device."""
    flat = (torch.view_as_real(numbers) if numbers.is_complex() else numbers).detach().contiguous().flatten()
    in_word = 8 // flat.element_size()
    if flat.storage_offset() % in_word:  # a client's row may begin anywhere
        flat = flat.clone()
    whole = len(flat) // (LANES * in_word) * LANES * in_word
    sums = flat[:whole].view(torch.int64).view(-1, LANES).sum(dim=0)  # words are added up without a copy
    rest = flat[whole:].view(INTEGERS[flat.element_size()])
    order = torch.arange(1, LANES * in_word + 1, device=flat.device)
    return (sums * order[:LANES]).sum() + (rest * order[: len(rest)]).sum() * (LANES + 1)
