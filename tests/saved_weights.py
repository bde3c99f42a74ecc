"""Counts the weights that autograd keeps in memory."""

from contextlib import contextmanager

import torch


@contextmanager
def saved_weights(size):
    """Yields a function that counts the storages with memory among the tensors of ``size`` numbers saved inside."""
    saved = []

    def count():
        storages = [tensor.untyped_storage() for tensor in saved if tensor.numel() == size]
        assert storages, "no such tensor was saved"
        return len({storage.data_ptr() for storage in storages if storage.nbytes()})

    with torch.autograd.graph.saved_tensors_hooks(lambda tensor: saved.append(tensor) or tensor, lambda tensor: tensor):
        yield count
