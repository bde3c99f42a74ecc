"""How far domains disagree about the classifier: penalties for features that serve in domains never seen.

Of a linear classifier under cross-entropy, gradients and Hessians have a closed form in features and logits: no
gradient of gradients, no package for per-sample gradients. With residuals ``r = softmax(z) - onehot(y)`` and features h
that end in a 1 for the bias, sample i has the gradient ``r_i h_i^T``.

Shapes: B = samples of a batch, C = classes, d = numbers of a feature, E = domains.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Literal, NamedTuple, get_args

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from lightning_fed.checks import check_choice, check_counts
from lightning_fed.modules.losses.logits import checked_logits

Kind = Literal["fishr", "fish", "gradient", "hessian_gradient", "hessian_diagonal"]


class DomainAlignment(nn.Module):
    """A penalty to add to a loss: ``loss + weight * alignment(logits, target, features, domains)``.

    With the classifier's gradient ``g_e`` and Hessian ``H_e`` of the mean loss in domain e, and means over domains:

    | kind | penalty |
    | --- | --- |
    | ``"fishr"`` | mean over domains and entries of ``(v_e - mean v)^2``, v_e the variance of samples' gradients |
    | ``"fish"`` | minus the mean of ``<g_a, g_b>`` over pairs of domains |
    | ``"gradient"`` | mean over domains of ``|g_e - mean g|^2`` |
    | ``"hessian_gradient"`` | the same of ``H_e g_e`` |
    | ``"hessian_diagonal"`` | the same of the diagonal of ``H_e`` |

    Fishr (Rame, Dancette, Cord, ICML 2022): the authors' code smooths v over steps, and its correction multiplies v by
    up to 20. Here only the current batch is used, so that their weight of 1,000 corresponds to one up to 400 times as
    large.

    Fish (Shi et al., ICLR 2022, "Gradient Matching for Domain Generalization"): its objective, for the classifier.
    Their algorithm approximates it for all layers, by steps on one domain after the other.

    The others are from Hemati et al. (ICCV 2023, "Understanding Hessian Alignment for Domain Generalization"), who add
    the first of them to one of the Hessian. They estimate the diagonal by random vectors; here it is exact.

    Domains without a sample in the batch do not count; with fewer than two the penalty is 0. Under DDP each rank
    compares its own batch. In federated training each client does: domains are groups within its own data.

    Args:
        num_domains: number of domains.
        kind: the penalty to use, from the table above.

    Shapes:
        logits ``[B, C]`` and the features ``[B, d]`` that they are a linear function of, target ``[B]`` and domains
        ``[B]`` integer; penalty: a scalar.

    Raises:
        ValueError: if an argument is out of range, or the shapes are incompatible.
    """

    def __init__(self, num_domains: int, kind: Kind = "fishr") -> None:
        super().__init__()
        check_counts(2, num_domains=num_domains)
        check_choice("kind", kind, *get_args(Kind))
        self.num_domains, self.kind = num_domains, kind

    def forward(self, logits: Tensor, target: Tensor, features: Tensor, domains: Tensor) -> Tensor:
        logits = checked_logits(logits, target)
        if features.ndim != 2 or not len(features) == len(domains) == len(logits):
            raise ValueError(
                f"features {list(features.shape)} and domains {list(domains.shape)} must be [B, d] and [B], B = "
                f"{len(logits)}: a vector and a domain for each sample."
            )
        member = F.one_hot(domains, self.num_domains).to(logits.dtype)
        samples = member.sum(dim=0)
        present = (samples > 0).to(logits.dtype)
        with torch.autocast(logits.device.type, enabled=False):
            p = logits.softmax(dim=1)
            head = Head(
                share=member / samples.clamp(min=1),
                p=p,
                residual=p - F.one_hot(target, logits.shape[1]),
                features=F.pad(features.to(logits.dtype), (0, 1), value=1.0),
            )
            if self.kind == "fish":
                return -mean_product(mean_gradient(head), present)
            values = OF_A_DOMAIN[self.kind](head)
        mean = torch.einsum("e,ecd->cd", present, values) / present.sum()
        squares = (values - mean).square().sum(dim=(1, 2))
        penalty = (squares * present).sum() / present.sum()
        return penalty / mean.numel() if self.kind == "fishr" else penalty


class Head(NamedTuple):
    """What the classifier's derivatives are made of.

    Attributes:
        share: ``[B, E]``, 1 / (samples of the domain) for those in it, else 0.
        p: probabilities ``[B, C]``.
        residual: ``[B, C]``.
        features: ``[B, d + 1]``, the last of them 1.
    """

    share: Tensor
    p: Tensor
    residual: Tensor
    features: Tensor


def mean_gradient(head: Head) -> Tensor:
    """Of each domain's mean loss, ``[E, C, d + 1]``."""
    return torch.einsum("be,bc,bd->ecd", head.share, head.residual, head.features)


def gradient_variance(head: Head) -> Tensor:
    """Over the samples of each domain, ``[E, C, d + 1]``, divided by their number."""
    squares = torch.einsum("be,bc,bd->ecd", head.share, head.residual.square(), head.features.square())
    return squares - mean_gradient(head).square()


def hessian_gradient(head: Head) -> Tensor:
    """``H_e g_e``, ``[E, C, d + 1]``: how the gradient changes along itself."""
    change = torch.einsum("ecd,bd->ebc", mean_gradient(head), head.features)  # of each sample's logits
    change = head.p * (change - (head.p * change).sum(dim=2, keepdim=True))  # of its probabilities
    return torch.einsum("be,ebc,bd->ecd", head.share, change, head.features)


def hessian_diagonal(head: Head) -> Tensor:
    """``[E, C, d + 1]``."""
    return torch.einsum("be,bc,bd->ecd", head.share, head.p * (1 - head.p), head.features.square())


def mean_product(gradients: Tensor, present: Tensor) -> Tensor:
    """Of the gradients of two different domains, over all such pairs; those of absent domains are 0."""
    products = (gradients.sum(dim=0).square() - gradients.square().sum(dim=0)).sum()
    return products / (present.sum() * (present.sum() - 1)).clamp(min=1)


OF_A_DOMAIN: dict[str, Callable[[Head], Tensor]] = {
    "fishr": gradient_variance,
    "gradient": mean_gradient,
    "hessian_gradient": hessian_gradient,
    "hessian_diagonal": hessian_diagonal,
}
