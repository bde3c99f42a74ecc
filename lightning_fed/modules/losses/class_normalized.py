"""Steps in which each class has one vote (Francazi, Baity-Jesi, Lucchi, ICML 2023, "A Theoretical Analysis of the
Learning Dynamics under Class Imbalance")."""

from __future__ import annotations

from collections.abc import Iterable

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from lightning_fed.module_state.precision import state_dtype
from lightning_fed.modules.losses.logits import checked_logits


class ClassNormalizedLoss(nn.Module):
    """Cross-entropy whose gradient is the mean over classes of ``g_c / |g_c|``, g_c that of the samples of class c.

    The gradient of a frequent class can point against that of a rare one, which then gets worse before it gets better.
    Here both have unit norm. The gradient does not shrink near a minimum, so let the learning rate fall. Its value is
    plain cross-entropy. It costs one more backward pass for each class in a batch.

    Classes without a sample in the batch do not contribute; in small batches that favours the frequent ones, so use a
    balanced sampler. Micro-batches under ``accumulate_grad_batches``, and ranks, are normalized separately. With fp16
    small gradients vanish before they are normalized: use bf16.

    Shapes:
        logits ``[B, C]`` float, target ``[B]`` integer, and the parameters that are trained; loss: a scalar.

    Raises:
        ValueError: if logits and target are incompatible.
    """

    def forward(self, logits: Tensor, target: Tensor, parameters: Iterable[nn.Parameter]) -> Tensor:
        logits = checked_logits(logits, target)
        if not self.training:
            return F.cross_entropy(logits, target)
        trained = [parameter for parameter in parameters if parameter.requires_grad]
        votes = []
        for label in target.unique():
            of_class = F.cross_entropy(logits[target == label], target[target == label])
            gradients = torch.autograd.grad(of_class, trained, retain_graph=True, allow_unused=True)
            length = nn.utils.get_total_norm([gradient for gradient in gradients if gradient is not None])
            # The squares of a well-fitted class's gradient underflow, so that its norm is 0 although it is not.
            least = max(torch.finfo(length.dtype).tiny, 1e4 * torch.finfo(state_dtype(length)).tiny ** 0.5)
            votes.append(of_class / length.clamp(min=least))
        vote = torch.stack(votes).mean()
        return vote + (F.cross_entropy(logits, target) - vote).detach()
