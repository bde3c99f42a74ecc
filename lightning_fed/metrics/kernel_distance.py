"""The kernel inception distance, KID.

Shapes: d = numbers of a feature, N = real samples, M = generated ones.
"""

from __future__ import annotations

import torch
from torch import Tensor

from lightning_fed.metrics.two_samples import BLOCK_NUMBERS, TwoSamples


class KernelDistance(TwoSamples):
    """The unbiased estimate of MMD^2 with ``k(x, y) = (x y / d + 1)^3`` (Binkowski et al. 2018, arXiv 1801.01401).

    With Inception-v3 features this is KID. Its expected value does not depend on the sample sizes N and M, unlike that
    of the Frechet distance, so it is preferable for few samples. torchmetrics' ``KernelInceptionDistance`` is a mean
    over random subsets; this one is over all samples, and varies less.

    The metric stores ``4 d`` bytes per sample. Computing it takes time ``(N + M)^2 d``, and memory for a block of at
    most 2^24 products.

    Args:
        reset_real: whether ``reset`` also clears the real samples.
        **settings: keyword arguments for :class:`torchmetrics.Metric`.

    Raises:
        ValueError: in ``compute``, if the real or the generated set has fewer than two samples.
    """

    higher_is_better = False

    def compute(self) -> Tensor:
        """KID, a float64 scalar."""
        x, y = self.both(least=2)
        own = [(kernel(s, s) - cubes(s.square().sum(dim=1), s)) / (len(s) * (len(s) - 1)) for s in (x, y)]
        return own[0] + own[1] - 2 * kernel(x, y) / (len(x) * len(y))


def kernel(x: Tensor, y: Tensor) -> Tensor:
    """``sum_ij k(x_i, y_j)``."""
    blocks = x.split(max(1, BLOCK_NUMBERS // len(y)))
    return torch.stack([cubes(block @ y.T, x) for block in blocks]).sum()


def cubes(products: Tensor, samples: Tensor) -> Tensor:
    """The sum of k where two samples have these products."""
    return (products / samples.shape[1] + 1).pow(3).sum()
