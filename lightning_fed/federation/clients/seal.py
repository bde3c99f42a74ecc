"""Whether somebody has written into vectors, found out without a copy of them."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

LANES = 1021  # a prime: rows of a weight that change places come into other lanes
SHORT = 2**20  # bytes, which are compared as they are: adding up takes longer than to copy them
INTEGERS = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


class Seal:
    """Remembers what some vectors are now.

    Args:
        vectors: which may be written into from now on.
    """

    def __init__(self, vectors: Sequence[Tensor]) -> None:
        self.vectors = vectors
        self._marks = self._now()

    def _now(self) -> list[int | bytes]:
        return [fingerprint(vector) for vector in self.vectors if vector.numel()]

    def is_broken(self) -> bool:
        """Whether the vectors have changed."""
        return self._marks != self._now()


class DeviceSeal:
    """Like :class:`Seal`, for vectors on a GPU: the answer stays there, so the host does not wait for it."""

    def __init__(self, vectors: Sequence[Tensor]) -> None:
        self._vectors = [vector for vector in vectors if vector.numel()]
        self._checksums = self._now()

    def _now(self) -> Tensor:
        # Short vectors share one checksum, which saves kernel launches.
        short = [vector.contiguous().view(torch.uint8).flatten() for vector in self._vectors if vector.nbytes <= SHORT]
        long = [vector for vector in self._vectors if vector.nbytes > SHORT]
        return torch.stack([*map(checksum, [torch.cat(short), *long] if short else long)])

    def is_broken(self) -> Tensor:
        """A bool scalar: whether the vectors have changed."""
        return (self._checksums != self._now()).any()


def seal_of(vectors: Sequence[Tensor]) -> Seal | DeviceSeal:
    """The kind of seal that needs no host synchronization for these vectors."""
    on_gpu = [vector.is_cuda for vector in vectors if vector.numel()]
    return DeviceSeal(vectors) if on_gpu and all(on_gpu) else Seal(vectors)


def fingerprint(numbers: Tensor) -> int | bytes:
    """What changes with any change of a tensor, but for a few that nobody makes by chance."""
    flat = numbers.detach().flatten()
    if flat.nbytes <= SHORT:
        return flat.view(torch.uint8).cpu().numpy().tobytes()
    return int(checksum(flat))


def checksum(numbers: Tensor) -> Tensor:
    """An int64 scalar that depends on all bits of a tensor; it stays on the tensor's device."""
    flat = (torch.view_as_real(numbers) if numbers.is_complex() else numbers).detach().contiguous().flatten()
    in_word = 8 // flat.element_size()
    if flat.storage_offset() % in_word:  # rows of one client alone begin anywhere
        flat = flat.clone()
    whole = len(flat) // (LANES * in_word) * LANES * in_word
    sums = flat[:whole].view(torch.int64).view(-1, LANES).sum(dim=0)  # words are added up without a copy
    rest = flat[whole:].view(INTEGERS[flat.element_size()])
    order = torch.arange(1, LANES * in_word + 1, device=flat.device)
    return (sums * order[:LANES]).sum() + (rest * order[: len(rest)]).sum() * (LANES + 1)
