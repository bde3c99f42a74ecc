"""Accuracy of each group, where the mean over all samples hides the small ones.

Shapes: B = samples of a batch, Z = groups.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from lightning_fed.checks import check_counts
from lightning_fed.metrics.exact_metric import Float64Sums


class GroupAccuracy(Float64Sums):
    """Accuracy per group. The minimum over the groups that have samples is the worst-group accuracy.

    Groups may be domains, sources, or classes crossed with an attribute, as in ``2 * labels + attribute``.

    Args:
        num_groups: number of groups Z.
        **settings: keyword arguments for :class:`torchmetrics.Metric`.

    Raises:
        ValueError: if ``num_groups`` is below 2; in ``update``, if a group is out of range.
    """

    higher_is_better = True
    plot_lower_bound = 0.0
    plot_upper_bound = 1.0
    right: Tensor
    samples: Tensor

    def __init__(self, num_groups: int, **settings: Any) -> None:
        super().__init__(**settings)
        check_counts(2, num_groups=num_groups)
        for name in ("right", "samples"):
            self.add_state(name, torch.zeros(num_groups, dtype=torch.int64), dist_reduce_fx="sum")

    def update(self, predictions: Tensor, labels: Tensor, groups: Tensor) -> None:
        """Add a batch.

        Args:
            predictions: classes, int64 ``[B]``.
            labels: int64 ``[B]``.
            groups: group of each sample, int64 ``[B]``.
        """
        size = len(self.samples)
        if groups.is_floating_point() or ((groups < 0) | (groups >= size)).any():
            raise ValueError(f"groups must be integers in 0 .. {size - 1}, but are {groups.tolist()[:10]}.")
        self.samples += torch.bincount(groups, minlength=size).to(self.samples.device)
        self.right += torch.bincount(groups[predictions == labels], minlength=size).to(self.right.device)

    def compute(self) -> Tensor:
        """Float64 ``[Z]``; NaN for groups without a sample."""
        return self.right.double() / self.samples
