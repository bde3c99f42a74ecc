"""Random entries of a vector.

Shapes: C = rows, P = numbers in a row, K = entries that travel.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor

from lightning_fed.checks import check_flags
from lightning_fed.compression.compressor import Scope, SparseVector, Sparsifier, join, split
from lightning_fed.compression.random_numbers import LOW_32, random_words

SORTED_SHARE = 0.02  # of a block; from this share on it is faster to mark the entries in the block
PARALLEL_BLOCK = 2**16  # the mean block size from which a GPU draws; each block takes about 20 kernel launches
LARGEST_BLOCK = 2**30  # that a GPU draws from, with 32-bit positions


class RandK(Sparsifier):
    """K entries of each block, drawn uniformly without replacement; K = max(1, round(ratio d)).

    Only the K values are sent, in the model's dtype: sender and receivers draw the same indices from the message's
    seed. They must run the same version of NumPy, which may change its streams between versions.

    Without scaling, ``E||C(v) - v||^2 = (1 - K/d) ||v||^2``, so delta is K/d.

    Args:
        ratio: fraction of entries to send, K/d, in (0, 1].
        scope: see :class:`~lightning_fed.compression.compressor.Compressor`.
        unbiased: multiply by d/K, so that ``E C(v) = v``. The variance is then ``(d/K - 1) ||v||^2``: not contractive,
            and not for error feedback; delta is given as 0.

    Raises:
        ValueError: if a setting is out of its range.
    """

    def __init__(self, ratio: float, scope: Scope = "model", unbiased: bool = False) -> None:
        super().__init__(ratio, scope)
        check_flags(unbiased=unbiased)
        self.unbiased = unbiased

    @property
    def is_contractive(self) -> bool:
        return not self.unbiased

    @property
    def delta(self) -> float:
        return 0.0 if self.unbiased else super().delta

    @property
    def message_bytes(self) -> int:
        return self.num_kept * self.dtype.itemsize

    def pack(self, rows_CP: Tensor, seeds: Sequence[int]) -> Tensor:
        values_CK = rows_CP.gather(1, self._indices(seeds, rows_CP.device))
        if self.unbiased:
            for values, kept, size in zip(values_CK.split(self.kept, dim=1), self.kept, self.blocks):
                values.mul_(size / kept)
        return join(values_CK)

    def unpack(self, message_B: Tensor, seed: int) -> SparseVector:
        indices = self._indices([seed], message_B.device)[0]
        return SparseVector(indices, split(message_B, (self.dtype, self.num_kept))[0])

    def _indices(self, seeds: Sequence[int], device: torch.device) -> Tensor:
        """The indices of some messages, the same on every device; int64 ``[C, K]``."""
        blocks = list(zip(self.blocks, self.kept))
        # Below SORTED_SHARE the bound of each draw depends on all earlier rejections, so the draws are sequential.
        is_parallel = all(count >= SORTED_SHARE * size and size <= LARGEST_BLOCK for size, count in blocks)
        if device.type == "cuda" and is_parallel and self.width >= PARALLEL_BLOCK * len(blocks):
            return torch.stack([parallel_subsets(seed, blocks, device) for seed in seeds])
        return torch.from_numpy(np.stack([self._draw(seed) for seed in seeds])).to(device, non_blocking=True)

    def _draw(self, seed: int) -> np.ndarray:
        """The indices of one message, ascending; int64 ``[K]``."""
        draw = np.random.default_rng(seed)
        starts = np.cumsum([0, *self.blocks])
        return np.concatenate(
            [start + _subset(draw, *block) for start, block in zip(starts, zip(self.blocks, self.kept))]
        )


def _subset(draw: np.random.Generator, size: int, count: int) -> np.ndarray:
    """``count`` distinct numbers below ``size``, ascending, in about O(count)."""
    if count < SORTED_SHARE * size:
        return np.sort(draw.choice(size, count, replace=False, shuffle=False))
    fewer = min(count, size - count)
    marked = np.zeros(size, dtype=bool)
    missing = fewer
    # No number is favoured and there are never too many, so every set of this size is equally likely in the end.
    while missing:
        marked[draw.integers(size, size=missing)] = True
        missing = fewer - int(np.count_nonzero(marked))
    return np.flatnonzero(marked if fewer == count else ~marked)


def parallel_subsets(seed: int, blocks: Sequence[tuple[int, int]], device: torch.device) -> Tensor:
    """The indices that :func:`_subset` marks in consecutive blocks of (size, count), without involving the host.

    Its loop marks the first distinct values of a stream of bounded integers. Here the stream is drawn at once, longer
    than necessary, and cut where that loop would stop. The next block continues from there.
    """
    lengths = [_enough_words(size, min(count, size - count)) for size, count in blocks]
    words = random_words(seed, sum(lengths), torch.int32, device)
    start, offset, indices = 0, torch.zeros(1, dtype=torch.int64, device=device), []
    for (size, count), length in zip(blocks, lengths):
        fewer = min(count, size - count)
        if fewer:
            marked, used = _first_distinct(words[offset + torch.arange(length, device=device)], size, fewer)
            totals = (marked if fewer == count else ~marked).cumsum(dim=0, dtype=torch.int32)
            ordinals = torch.arange(1, count + 1, dtype=torch.int32, device=device)
            indices.append(torch.searchsorted(totals, ordinals).add_(start))
            offset += used
        else:
            indices.append(torch.arange(start, start + count, device=device))
        start += size
    return torch.cat(indices)


def _first_distinct(words: Tensor, size: int, count: int) -> tuple[Tensor, Tensor]:
    """A mask ``[size]`` of the first ``count`` distinct integers that 32-bit words give, and the words used up."""
    # Lemire's method, as in NumPy's `integers`. Rejected words get the value `size`.
    values = words.long().bitwise_and_(LOW_32).mul_(size)
    rejected = (values & LOW_32) < 2**32 % size
    values.bitwise_right_shift_(32).masked_fill_(rejected, size)
    positions = torch.arange(len(words), dtype=torch.int32, device=words.device)
    first = positions.new_full((size + 1,), len(words)).scatter_reduce_(0, values, positions, "amin")
    is_new = (first[values] == positions) & ~rejected
    used = (is_new.cumsum(dim=0, dtype=torch.int32) < count).sum() + 1
    return first[:size] < used, used


def _enough_words(size: int, count: int) -> int:
    """How many words give ``count <= size / 2`` distinct integers: the mean, and over 16 standard deviations more."""
    if not count:
        return 0
    accepted = 1 - 2**32 % size / 2**32
    return math.ceil(-size * math.log1p(-count / size) / accepted + 32 * math.sqrt(count)) + 256
