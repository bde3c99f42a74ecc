"""Sparse gradients (``nn.Embedding(sparse=True)``) where whole rows of numbers are needed."""

from __future__ import annotations

from collections.abc import Iterable

from torch import nn
from torch.optim import Optimizer, SparseAdam


def make_dense(parameters: Iterable[nn.Parameter], optimizers: Iterable[Optimizer]) -> None:
    """Turn sparse gradients into ordinary ones, in place of them.

    Args:
        parameters: whose gradients.
        optimizers: that are going to step along them.

    Raises:
        ValueError: if one is ``SparseAdam``.
    """
    for parameter in parameters:
        if parameter.grad is not None and parameter.grad.is_sparse:
            if any(isinstance(optimizer, SparseAdam) for optimizer in optimizers):
                raise ValueError(
                    "SparseAdam requires sparse gradients, but the strategy or a callback makes them dense. Use SGD or "
                    "Adam."
                )
            parameter.grad = parameter.grad.to_dense()


def make_sparse(optimizers: Iterable[Optimizer]) -> None:
    """Give ``SparseAdam`` the nonzero rows of dense gradients."""
    for group in (group for each in optimizers if isinstance(each, SparseAdam) for group in each.param_groups):
        for parameter in (each for each in group["params"] if each.grad is not None):
            parameter.grad = parameter.grad.to_dense().to_sparse(1)
