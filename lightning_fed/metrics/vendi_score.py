"""How many different samples a generator makes.

Shapes: d = numbers of a sample, M = generated samples.
"""

from __future__ import annotations

import torch
from torch import Tensor

from lightning_fed.metrics.two_samples import TwoSamples


class VendiScore(TwoSamples):
    """The effective number of distinct generated and real samples (Friedman, Dieng 2022, arXiv 2210.02410).

    ``exp(entropy of the eigenvalues of K / M)`` with the cosines K between samples: 1 if all are alike, M if all are
    orthogonal. It does not measure quality. It grows with M up to d, so compare equal numbers of samples.

    The metric stores ``4 d`` bytes per sample. Computing it takes time ``M d^2 + d^3``.

    Args:
        reset_real: whether ``reset`` also clears the real samples.
        **settings: keyword arguments for :class:`torchmetrics.Metric`.

    Raises:
        ValueError: in ``compute``, if there is no sample in the real or the generated set.
    """

    higher_is_better = True
    plot_lower_bound = 1.0

    def compute(self) -> dict[str, Tensor]:
        """``vendi`` of the generated and ``real_vendi`` of the real samples, float64 scalars."""
        real, fake = self.both()
        return {"vendi": effective_number(fake), "real_vendi": effective_number(real)}


def effective_number(samples: Tensor) -> Tensor:
    """Of samples ``[M, d]``; NaN if they are not finite."""
    if not samples.isfinite().all():
        return samples.new_full((), torch.nan)
    unit = torch.nn.functional.normalize(samples, dim=1)
    # These are the eigenvalues of the cosines too, but for zeros.
    shares = torch.linalg.eigvalsh(unit.T @ unit / len(unit)).clamp(min=0)
    return torch.special.entr(shares).sum().exp()
