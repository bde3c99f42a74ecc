"""Which modes of the data a generator has kept: by the known means of a mixture, or by a classifier.

Shapes: B = samples of a batch, d = numbers of a sample, M = modes.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn

from lightning_fed.checks import check_counts, check_kinds, check_numbers
from lightning_fed.metrics.exact_metric import Float64Sums
from lightning_fed.metrics.two_samples import GeneratorMetric, TooFewSamplesError


class NearestMode(nn.Module):
    """Assigns each point to the nearest mode of a mixture, or to none if all are too far away.

    Args:
        means: centres of the modes, ``[M, d]``.
        std: standard deviation of each mode, equal in all directions.
        within: points farther than this many standard deviations from all means are in no mode. 3 is usual; in the
            plane 1.1 % of a Gaussian lies outside.

    Shapes:
        points ``[B, ...]`` of d elements each; int64 ``[B]``, -1 for none.

    Raises:
        ValueError: if a shape or a setting is out of range.
    """

    means: Tensor

    def __init__(self, means: Tensor, std: float, within: float = 3.0) -> None:
        super().__init__()
        check_kinds(Tensor, means=means)
        if means.ndim != 2:
            raise ValueError(f"means have shape {list(means.shape)}, but must be [modes, dimensions].")
        check_numbers("(0, inf)", std=std, within=within)
        self.register_buffer("means", means.float(), persistent=False)
        self.std, self.within = std, within

    @property
    def num_modes(self) -> int:
        """The number of modes."""
        return len(self.means)

    def forward(self, points: Tensor) -> Tensor:
        rows = points.flatten(1).to(self.means.dtype)
        if rows.shape[1] != self.means.shape[1]:
            raise ValueError(
                f"points have {rows.shape[1]} dimensions, but the means have {self.means.shape[1]}. They must match."
            )
        distances, nearest = torch.cdist(rows, self.means).min(dim=1)
        return torch.where(distances <= self.within * self.std, nearest, -1)


class ModeCoverage(GeneratorMetric, Float64Sums):
    """The fraction of modes, or classes, that receive at least a given fraction of their expected samples.

    A mode's expected share is its share of the real samples, or uniform if there are none. Modes with an expected share
    of zero are ignored. The result contains:

    * ``coverage``: the fraction of modes that are covered;
    * ``total_variation``: ``sum_m |share of generated samples - expected share| / 2`` over the modes, where samples in
      no mode count as generated: 0 if every mode has its expected share;
    * ``inside``: fraction of generated samples that are in a mode; 1 with a classifier, unless logits are NaN.

    The state takes ``16 M`` bytes; samples are not stored.

    Args:
        assign: :class:`NearestMode`, or a classifier: a module from samples to logits ``[B, M]``, or to the indices of
            the modes, int64 ``[B]``, with -1 for none. It is put into evaluation mode.
        num_modes: number of modes M.
        least: fraction of its expected samples, in (0, 1], that a mode needs to count as covered.
        reset_real: whether ``reset`` also clears the real samples.
        **settings: keyword arguments for :class:`torchmetrics.Metric`.

    Raises:
        ValueError: if an argument is out of range, or ``assign`` gives something else; in ``compute``, if there is no
            generated sample.
    """

    higher_is_better = None  # coverage and inside should be high, total_variation low
    plot_lower_bound, plot_upper_bound = 0.0, 1.0
    real_counts: Tensor
    fake_counts: Tensor

    def __init__(
        self, assign: nn.Module, num_modes: int, least: float = 0.25, reset_real: bool = True, **settings: Any
    ) -> None:
        super().__init__(reset_real, **settings)
        check_kinds(nn.Module, assign=assign)
        check_counts(num_modes=num_modes)
        check_numbers(least=least)
        if not 0 < least <= 1:
            raise ValueError(f"least={least} must be in (0, 1]: it is a fraction of a mode's expected samples.")
        self.assign, self.num_modes, self.least = assign, num_modes, least
        for name in ("real_counts", "fake_counts"):
            # The last one counts samples in no mode.
            self.add_state(name, torch.zeros(num_modes + 1, dtype=torch.int64), dist_reduce_fx="sum")

    @torch.no_grad()
    def update(self, samples: Tensor, real: bool) -> None:
        """Add a batch.

        Args:
            samples: ``[B, ...]``, the input of ``assign``.
            real: whether they are real, or generated.
        """
        found = self.assign.eval()(samples)
        are_logits = found.is_floating_point() and found.ndim == 2
        modes = found.argmax(dim=1).masked_fill(found.isnan().any(dim=1), -1) if are_logits else found
        if modes.shape != (len(samples),) or modes.is_floating_point():
            raise ValueError(
                f"assign gives {found.dtype} {list(found.shape)} for {len(samples)} samples, but must give logits "
                f"[{len(samples)}, {self.num_modes}] or integers [{len(samples)}]."
            )
        if len(modes) and not -1 <= int(modes.min()) <= int(modes.max()) < self.num_modes:
            raise ValueError(
                f"assign gives modes {int(modes.min())} .. {int(modes.max())}, but num_modes={self.num_modes}."
            )
        counts = self.real_counts if real else self.fake_counts
        counts += torch.bincount(modes.to(counts.device) % (self.num_modes + 1), minlength=self.num_modes + 1)

    def compute(self) -> dict[str, Tensor]:
        """``coverage``, ``total_variation`` and ``inside``, float64 scalars."""
        if not self.fake_counts.sum():
            raise TooFewSamplesError("there is no generated sample: call `update` with real=False before `compute`.")
        got = self.fake_counts.double() / self.fake_counts.sum()
        due = self.real_counts[:-1].double()
        due = torch.ones_like(due) / len(due) if not due.sum() else due / due.sum()
        kept = got[:-1] >= self.least * due
        return {
            "coverage": kept[due > 0].double().mean(),
            "total_variation": ((got[:-1] - due).abs().sum() + got[-1]) / 2,
            "inside": 1 - got[-1],
        }
