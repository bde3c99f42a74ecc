"""Losses for wrong labels: the worst case over label weights (Zhu, Ying, Yang, ICML 2023, "Label Distributionally
Robust Losses for Multi-class Classification: Consistency, Robustness and Adaptivity").

Shapes: B = samples of a batch, C = classes.
"""

from __future__ import annotations

import math

import torch
from torch import Tensor, nn

from lightning_fed.checks import check_flags, check_numbers
from lightning_fed.modules.losses.logits import checked_logits


class LDRKL(nn.Module):
    """``lamb log(1/C sum_k exp(d_k / lamb))`` with ``d_k = s_k - s_y + margin [k != y]``; the mean over samples.

    With a large ``lamb`` it is nearly linear in the scores s, and symmetric label noise cancels; with ``lamb=1``,
    ``margin=0`` it is cross-entropy less ``log C``. So it may be negative.

    The robustness needs bounded scores: ``s = z / mean_k |z_k|`` of the logits z. Otherwise the logits grow until wrong
    labels are fitted too. The authors' code has ``softplus(z)`` in the place of z here, and z in that of ALDR-KL; under
    softplus, classes whose logits have fallen have no gradient to recover (docs/extras/losses.md).

    Args:
        lamb: strength of the robustness, the lambda of the paper. 10, as in the authors' code.
        margin: classification margin. The authors' code uses 0.1.
        normalize: whether to bound the scores; otherwise ``s = z``, the paper's equation alone.

    Shapes:
        logits ``[B, C]`` float, target ``[B]`` integer; loss: a scalar.

    Raises:
        ValueError: if an argument is out of range, or logits and target are incompatible.
    """

    def __init__(self, lamb: float = 10.0, margin: float = 0.1, normalize: bool = True) -> None:
        super().__init__()
        check_numbers("(0, inf)", lamb=lamb)
        check_numbers("[0, inf)", margin=margin)
        check_flags(normalize=normalize)
        self.lamb, self.margin, self.normalize = lamb, margin, normalize

    def forward(self, logits: Tensor, target: Tensor) -> Tensor:
        scores = checked_logits(logits, target)
        if self.normalize:
            scores = normalized(scores)
        return worst_case(scores, target, self.margin, torch.full_like(scores[:, :1], self.lamb)).mean()


class ALDRKL(nn.Module):
    """:class:`LDRKL` with a per-sample ``lamb``, which is smaller where the network is confident.

    ``lamb = lamb_0 (1 - KL(p || uniform) / (alpha log C))`` with ``p = softmax(s / lamb_0)``, a constant for the
    gradient. The authors iterate this equation once per epoch on a value stored per sample. This loss takes only the
    first iteration, which needs no sample indices. The loss is that of LDR-KL less
    ``alpha log C (lamb - lamb_0)^2 / (2 lamb_0)``.

    With the defaults scores are so small against ``lamb_0`` that ``lamb`` hardly moves, and the loss is nearly LDR-KL;
    smaller ``lamb_0`` adapt more, and are less robust.

    Args:
        lamb: lamb_0, the largest ``lamb``. 10, as in the authors' code.
        margin: classification margin. The authors' code uses 0.1.
        alpha: limits the adaptation and must exceed 1: the smallest ``lamb`` is ``lamb_0 (1 - 1 / alpha)``. The
            authors' code uses 2.

    Shapes:
        logits ``[B, C]`` float, target ``[B]`` integer; loss: a scalar.

    Raises:
        ValueError: if an argument is out of range, or logits and target are incompatible.
    """

    def __init__(self, lamb: float = 10.0, margin: float = 0.1, alpha: float = 2.0) -> None:
        super().__init__()
        check_numbers("(0, inf)", lamb=lamb)
        check_numbers("[0, inf)", margin=margin)
        check_numbers("(1, inf)", alpha=alpha)
        self.lamb, self.margin, self.alpha = lamb, margin, alpha

    def forward(self, logits: Tensor, target: Tensor) -> Tensor:
        scores = normalized(checked_logits(logits, target))
        scale = self.alpha * math.log(scores.shape[1])
        log_p = (scores.detach() / self.lamb).log_softmax(dim=1)
        divergence = math.log(scores.shape[1]) + (log_p.exp() * log_p).sum(dim=1, keepdim=True)
        lamb = self.lamb * (1 - divergence / scale)
        penalty = scale * (lamb - self.lamb) ** 2 / (2 * self.lamb)
        return (worst_case(scores, target, self.margin, lamb) - penalty.squeeze(1)).mean()


def normalized(logits: Tensor) -> Tensor:
    """Of mean size 1 in each sample, whatever the size of the logits ``[B, C]``."""
    # Logits of 0 have no such scores; a classifier that is initialized to 0 must come away from there.
    return logits / logits.abs().mean(dim=1, keepdim=True).clamp(min=0.01)


def worst_case(scores: Tensor, target: Tensor, margin: float, lamb: Tensor) -> Tensor:
    """The equation of :class:`LDRKL` for scores ``[B, C]`` and ``lamb`` ``[B, 1]``: losses ``[B]``."""
    right = target.unsqueeze(1)
    gaps = (scores - scores.gather(1, right) + margin).scatter(1, right, 0.0)
    return lamb.squeeze(1) * (torch.logsumexp(gaps / lamb, dim=1) - math.log(scores.shape[1]))
