"""Cross-entropy for classes of unequal sizes (Ren et al., NeurIPS 2020, "Balanced Meta-Softmax for Long-Tailed Visual
Recognition").

Shapes: B = samples of a batch, C = classes.
"""

from __future__ import annotations

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from lightning_fed.checks import check_counts
from lightning_fed.modules.losses.logits import checked_logits


def balanced_softmax(logits: Tensor, target: Tensor, class_counts: Tensor) -> Tensor:
    """``-log(n_y exp(z_y) / sum_k n_k exp(z_k))``, the mean over samples (equation 3 of the paper).

    The counts account for the class prior, so that ``argmax z`` decides as if all classes were equally frequent.

    Args:
        logits: z ``[B, C]`` float.
        target: ``[B]`` integer.
        class_counts: n ``[C]``, training samples of each class; only their ratios matter. A class without samples has
            probability 0, and its logits no gradient.

    Raises:
        ValueError: if logits and target are incompatible.
    """
    logits = checked_logits(logits, target)
    return F.cross_entropy(logits + class_counts.to(logits.dtype).log(), target)


class BalancedSoftmax(nn.Module):
    """:func:`balanced_softmax` that counts the labels it is given; plain cross-entropy in evaluation mode.

    The counts include the present batch. They are accurate after a few batches, also where a sampler changes the
    frequencies, and are part of checkpoints. In federated training each client counts its own labels, and the counts
    are never sent.

    Args:
        num_classes: number of classes C.

    Attributes:
        class_counts: ``[C]`` integer.

    Shapes:
        logits ``[B, C]`` float, target ``[B]`` integer; loss: a scalar.

    Raises:
        ValueError: if ``num_classes`` is below 2, or logits and target are incompatible.
    """

    class_counts: Tensor

    def __init__(self, num_classes: int) -> None:
        super().__init__()
        check_counts(2, num_classes=num_classes)
        self.register_buffer("class_counts", torch.zeros(num_classes, dtype=torch.long))

    def forward(self, logits: Tensor, target: Tensor) -> Tensor:
        logits = checked_logits(logits, target)
        if not self.training:
            return F.cross_entropy(logits, target)
        self.class_counts += F.one_hot(target, len(self.class_counts)).sum(dim=0)
        return balanced_softmax(logits, target, self.class_counts)
