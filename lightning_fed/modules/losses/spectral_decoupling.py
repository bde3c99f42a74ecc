"""A penalty on logits (Pezeshki et al., NeurIPS 2021, "Gradient Starvation: A Learning Proclivity in Neural
Networks")."""

from __future__ import annotations

from torch import Tensor, nn

from lightning_fed.checks import check_kinds, check_numbers, given
from lightning_fed.modules.losses.logits import precise


class SpectralDecoupling(nn.Module):
    """``loss + lamb * mean(logits^2)``: prevents a dominant feature from starving the others of gradient.

    Weight decay bounds the weights; this bounds the logits, for both clean and noisy labels. Do not use it on outputs
    whose scale matters (regression, contrastive similarities).

    Args:
        lamb: weight of the penalty. The authors' code has this form; their paper writes ``lamb / 2``. 0.1 is the
            default of DomainBed; for label noise try 1 to 3.
        loss: base loss, called with logits and target. None uses cross-entropy.

    Shapes:
        logits ``[B, C]`` float, target ``[B]`` integer, or what ``loss`` takes; loss: a scalar.

    Raises:
        ValueError: if ``lamb`` is negative, or ``loss`` is not a module.
    """

    def __init__(self, lamb: float = 0.1, loss: nn.Module | None = None) -> None:
        super().__init__()
        check_numbers("[0, inf)", lamb=lamb)
        check_kinds(nn.Module, **given(loss=loss))
        self.lamb = lamb
        self.loss = loss if loss is not None else nn.CrossEntropyLoss()

    def forward(self, logits: Tensor, target: Tensor) -> Tensor:
        loss: Tensor = self.loss(logits, target)
        return loss + self.lamb * precise(logits).square().mean()
