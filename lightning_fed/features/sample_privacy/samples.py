"""The samples of a private step, each as a minibatch of its own.

Shapes: B = samples.
"""

from __future__ import annotations

from collections.abc import Sequence
from copy import deepcopy
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves, tree_map

from lightning_fed.features.vectorized.stacked_batch import shapes_of


class Samples:
    """Minibatches of one sample, which no batch hook sees.

    Args:
        indices: of the samples in their dataset.
        singles: each sample, collated alone.
        rows: instead of ``singles``, a minibatch whose tensors have one independent row per sample.

    Attributes:
        stacked: all minibatches as tensors ``[B, ...]``; None if they differ in shape or hold other values.
    """

    def __init__(self, indices: Sequence[int], singles: Sequence[Any] = (), rows: Any = None) -> None:
        self.indices, self.are_rows = indices, rows is not None
        self.stacked: Any = None
        if self.are_rows:
            self.stacked = tree_map(lambda tensor: tensor.unsqueeze(1).clone(), rows)
        elif singles and has_only_tensors(singles[0]) and have_equal_shapes(singles):
            self.stacked = tree_map(lambda *tensors: torch.stack(tensors), *singles)
        else:
            self._singles = singles

    def __len__(self) -> int:
        return len(self.indices)

    def at(self, position: int | slice) -> Any:
        """One minibatch, or a slice of the stacked ones."""
        if self.stacked is None:
            return self._singles[position]
        return tree_map(lambda tensor: tensor[position].clone(), self.stacked)


def has_only_tensors(batch: Any) -> bool:
    """Whether a minibatch consists of plain dense tensors."""
    return all(
        type(leaf) is Tensor and leaf.layout == torch.strided and not leaf.is_nested for leaf in tree_leaves(batch)
    )


def have_equal_shapes(batches: Sequence[Any]) -> bool:
    """Whether minibatches have the same structure, shapes and dtypes."""
    first = shapes_of(batches[0])
    return all(shapes_of(batch) == first for batch in batches[1:])


def copied(sample: Any) -> Any:
    """A deep copy that does not copy the whole storage of a view."""
    return tree_map(lambda leaf: leaf.clone() if isinstance(leaf, Tensor) else deepcopy(leaf), sample)
