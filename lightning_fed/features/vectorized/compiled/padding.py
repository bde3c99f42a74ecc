"""Pads smaller groups with copies of their last client, so that a few graphs serve all group sizes."""

from __future__ import annotations

from collections.abc import Sequence

from torch import Tensor


def padded_size(size: int) -> int:
    """The next of 2, 4, 6, 8, 12, 16, 24, 32, 48, ..."""
    step = max(2, (1 << (size - 1).bit_length()) // 4)
    return size + -size % step


def padded(tensors: Sequence[Tensor], size: int) -> list[Tensor]:
    """Copies with ``size`` clients and the same strides. Views of one matrix become views of another."""
    matrices: dict[int, Tensor] = {}
    copies = []
    for tensor in tensors:
        values, shape, width = tensor.detach(), (size, *tensor.shape[1:]), tensor.stride(0)
        if values.is_contiguous():
            copy = values.new_empty(shape)
        else:
            if (address := values.untyped_storage().data_ptr()) not in matrices:
                matrices[address] = values.new_empty((size + 1) * width)
            copy = matrices[address].as_strided(shape, values.stride(), int(values.storage_offset()) % width)
        copy[: len(values)], copy[len(values) :] = values, values[-1]
        copies.append(copy.detach().requires_grad_(tensor.requires_grad))
    return copies
