"""Whether a generator gives back its training images.

Shapes: d = numbers of a sample, N = real samples, M = generated ones.
"""

from __future__ import annotations

import torch
from torch import Tensor

from lightning_fed.metrics.two_samples import TwoSamples, squared_distances

NEAR = 1 / 3


class Memorization(TwoSamples):
    """The fraction of generated samples that are much nearer to one training sample than to any other.

    A sample counts if its nearest distance is at most a third of its second nearest (Yoon et al. 2023, "Diffusion
    Probabilistic Models Generalize when They Fail to Memorize"). Pass the training set as the real samples. Copies of
    duplicated training samples are not detected.

    The metric stores ``4 d`` bytes per sample. Computing it takes time ``N M d``, and memory for a block of at most
    2^24 distances.

    Args:
        reset_real: whether ``reset`` also clears the real samples.
        **settings: keyword arguments for :class:`torchmetrics.Metric`.

    Raises:
        ValueError: in ``compute``, if there are fewer than two samples in the real or the generated set.
    """

    higher_is_better = False
    plot_lower_bound, plot_upper_bound = 0.0, 1.0

    def compute(self) -> Tensor:
        """The fraction of memorized samples, a float64 scalar."""
        real, fake = self.both(least=2)
        if not (real.isfinite().all() and fake.isfinite().all()):
            return real.new_full((), torch.nan)
        nearest = [squares.topk(2, largest=False).values for _, squares in squared_distances(fake, real)]
        first, second = torch.cat(nearest).T
        return (first < NEAR**2 * second).double().mean()
