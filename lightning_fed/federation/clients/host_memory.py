"""Memory of the host that a GPU can copy to and from while it computes."""

from __future__ import annotations

import weakref
from contextlib import suppress

import torch
from torch import Tensor


def host_memory(shape: tuple[int, int], dtype: torch.dtype, page_locked: bool) -> Tensor:
    """Zeros in host memory; where it can be, page-locked.

    PyTorch's own page-locked memory comes in powers of two, so a matrix could take twice its size. Ordinary memory is
    registered instead; where the driver refuses that (a limit on locked memory), it stays ordinary, and copies wait.

    Args:
        shape: of the matrix.
        dtype: of its numbers.
        page_locked: lock the pages for copies to and from a GPU.
    """
    matrix = torch.zeros(shape, dtype=dtype)
    if page_locked and matrix.numel():
        lock_pages(matrix)
    return matrix


def lock_pages(tensor: Tensor) -> None:
    """Page-lock a host tensor for as long as it lives, if the driver allows it."""
    address, runtime = tensor.data_ptr(), torch.cuda.cudart()
    if int(runtime.cudaHostRegister(address, tensor.nbytes, 0)) == 0:
        weakref.finalize(tensor.untyped_storage(), runtime.cudaHostUnregister, address)
        return
    # The failure stays pending until the next kernel launch raises and clears it. torch does not expose
    # cudaGetLastError, so launch a kernel here.
    with suppress(RuntimeError):
        torch.ones(1, device="cuda")
