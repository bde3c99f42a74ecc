"""Metrics of two classes as losses (Han, Moniz, Chawla 2024, "AnyLoss: Transforming Classification Metrics into Loss
Functions", arXiv 2405.14745).

A threshold at probability 1/2 has no gradient; ``1 / (1 + exp(-L (p - 1/2)))`` is a threshold with soft edges, so that
the counts of a confusion matrix, and whatever is made of them, can be differentiated.

Shapes: B = samples of a batch.
"""

from __future__ import annotations

import torch
from torch import Tensor, nn
from torch._C._functorch import is_functorch_wrapped_tensor
from torch.nn.functional import binary_cross_entropy_with_logits

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.checks import check_flags, check_numbers
from lightning_fed.modules.losses.logits import precise


class FBetaLoss(nn.Module):
    """``1 - F_beta`` of the positive class in a batch: ``F = (1 + beta^2) TP / (beta^2 positives + predicted)``.

    The value is that of AnyLoss (Han et al. 2024). By default the backward pass uses a surrogate gradient: that of
    cross-entropy, with each sample weighted by its effect on the metric.

    A batch without positives has loss 1 and no gradient, so use large batches or a balanced sampler. The metric is
    computed separately for each batch and rank, also with gradient accumulation.

    Args:
        beta: weight of recall relative to precision; 1 is F1.
        amplification: steepness L of the soft threshold. The authors' code uses 73.
        exact_gradient: whether to differentiate the soft threshold, as the paper does. This gradient vanishes for
            probabilities further than about ``10 / L`` from 1/2, even for misclassified samples, so it needs a small
            learning rate or a small L.

    Shapes:
        logits ``[B]`` or ``[B, 1]`` of the positive class, or ``[B, 2]`` of both; target ``[B]`` of 0 and 1; loss: a
        scalar.

    Raises:
        ValueError: if an argument is out of range, or there are more than two classes.
    """

    exact_gradient = False  # for instances pickled without this attribute

    def __init__(self, beta: float = 1.0, amplification: float = 73.0, *, exact_gradient: bool = False) -> None:
        super().__init__()
        check_numbers("(0, inf)", beta=beta, amplification=amplification)
        check_flags(exact_gradient=exact_gradient)
        self.exact_gradient = exact_gradient
        self.beta, self.amplification = beta, amplification

    def forward(self, logits: Tensor, target: Tensor) -> Tensor:
        logits, target = binary_inputs(logits, target)
        loss = 1 - self._score(soft_decisions(logits, self.amplification), target)
        if self.exact_gradient:
            return loss
        # |dF / dp| up to a common factor. Near F = 0 negatives would have no weight and training would overshoot, so F
        # is at least that of always predicting the positive class.
        score = self._score(logits.detach().sigmoid(), target).maximum(self._score(torch.ones_like(target), target))
        weights = target * (1 + self.beta**2 - score) + (1 - target) * score
        return with_surrogate_gradient(loss, logits, target, weights)

    def _score(self, predicted: Tensor, target: Tensor) -> Tensor:
        weight = self.beta**2
        return (1 + weight) * (predicted * target).sum() / at_least_some(weight * target.sum() + predicted.sum())


class BalancedAccuracyLoss(nn.Module):
    """``1 - (TP / positives + TN / negatives) / 2`` of a batch. An absent class is left out of the mean.

    The default surrogate gradient is that of cross-entropy with equal total weight for both classes of the batch.

    Args:
        amplification: steepness of the soft threshold.
        exact_gradient: whether to differentiate the soft threshold; see :class:`FBetaLoss`.

    Shapes:
        As :class:`FBetaLoss`.

    Raises:
        ValueError: as :class:`FBetaLoss`.
    """

    exact_gradient = False  # for instances pickled without this attribute

    def __init__(self, amplification: float = 73.0, *, exact_gradient: bool = False) -> None:
        super().__init__()
        check_numbers("(0, inf)", amplification=amplification)
        check_flags(exact_gradient=exact_gradient)
        self.exact_gradient = exact_gradient
        self.amplification = amplification

    def forward(self, logits: Tensor, target: Tensor) -> Tensor:
        logits, target = binary_inputs(logits, target)
        predicted = soft_decisions(logits, self.amplification)
        right = torch.stack([(predicted * target).sum(), ((1 - predicted) * (1 - target)).sum()])
        samples = torch.stack([target.sum(), (1 - target).sum()])
        divisors = samples.clamp(min=1)
        loss = 1 - (right / divisors).sum() / (samples > 0).sum()
        if self.exact_gradient:
            return loss
        return with_surrogate_gradient(loss, logits, target, target / divisors[0] + (1 - target) / divisors[1])


def binary_inputs(logits: Tensor, target: Tensor) -> tuple[Tensor, Tensor]:
    """Logits of the positive class and targets, both ``[B]`` in float32 at least."""
    if logits.ndim == 2 and logits.shape[1] == 2:
        logits = logits[:, 1] - logits[:, 0]
    elif logits.ndim == 2 and logits.shape[1] == 1:
        logits = logits.squeeze(1)
    if logits.ndim != 1 or target.shape != logits.shape:
        raise ValueError(
            f"logits {list(logits.shape)} and labels {list(target.shape)} must be [B], [B, 1] or [B, 2], and [B]: "
            "these losses support two classes. For more classes, use BalancedSoftmax."
        )
    if target.is_cpu and not is_functorch_wrapped_tensor(target) and ((target < 0) | (target > 1)).any():
        rank_zero_warn("This loss is wrong for labels outside [0, 1]. Map the two classes to 0 and 1.")
    logits = precise(logits)
    return logits, target.to(logits.dtype)


def soft_decisions(logits: Tensor, amplification: float) -> Tensor:
    """The soft threshold of each probability, in (0, 1)."""
    return (amplification * (logits.sigmoid() - 0.5)).sigmoid()


def with_surrogate_gradient(loss: Tensor, logits: Tensor, target: Tensor, weights: Tensor) -> Tensor:
    """The value of ``loss`` with the gradient of a weighted mean of cross-entropies.

    The soft threshold is steep at 0 and flat elsewhere, so a few steps can push all logits to one side permanently.
    The gradient of cross-entropy is bounded, and vanishes only for correctly classified samples.
    """
    errors = binary_cross_entropy_with_logits(logits, target, reduction="none")
    surrogate = (weights / at_least_some(weights.sum()) * errors).sum()
    return loss.detach() + (surrogate - surrogate.detach())


def at_least_some(count: Tensor) -> Tensor:
    """Without positives, and with none predicted, zero divided by something is zero."""
    return count.clamp(min=torch.finfo(count.dtype).tiny)
