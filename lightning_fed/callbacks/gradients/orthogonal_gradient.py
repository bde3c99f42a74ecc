"""Gradients without their part along the weights (Prieto, Barsbey, Mediano, Birdal 2025, arXiv 2501.04697)."""

from __future__ import annotations

import torch
from torch import Tensor
from torch.optim import Optimizer

from lightning_fed._lightning import LightningModule, Trainer
from lightning_fed.callbacks.gradients.gradient_order import GradientCallback, gradients
from lightning_fed.checks import check_flags
from lightning_fed.federation.steps.hooks_in_use import GradientFilter


class OrthogonalGradient(GradientCallback, GradientFilter):
    """Makes each gradient orthogonal to its parameter, before clipping and the optimizer step.

    The projection ``g_perp = g - <w, g> / <w, w> w`` is applied per tensor and prevents unbounded growth of the logits.
    With Adam only the gradient is orthogonal to w, not the update. All-zero weights are skipped, as are scalar
    parameters, whose ``g_perp`` is only rounding error.

    It keeps no state, and works for each client of a federated strategy.

    Args:
        rescale: whether to rescale ``g_perp`` to the norm of g, as the authors' code does.
    """

    place = 1

    def __init__(self, rescale: bool = True) -> None:
        check_flags(rescale=rescale)
        self.rescale = rescale

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        if stage == "fit":
            self.check(trainer)

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        self.check_optimizers(trainer)

    @torch.no_grad()
    def on_before_optimizer_step(self, trainer: Trainer, pl_module: LightningModule, optimizer: Optimizer) -> None:
        for w, g in gradients(optimizer):
            if g.numel() > 1:
                g.copy_(orthogonal_part(w, g, self.rescale))


def orthogonal_part(w: Tensor, g: Tensor, rescale: bool = True) -> Tensor:
    """``g - <w, g> / <w, w> w``, with the norm of g if ``rescale``; g where w is zero, 0 where g is along w."""
    square = w.square().sum()
    g_perp = g - torch.where(square > 0, (w * g).sum() / square, 0.0) * w
    if rescale:
        norm, norm_perp = g.norm(), g_perp.norm()
        is_rounding = norm_perp <= 10 * torch.finfo(g.dtype).eps * norm
        g_perp = torch.where(is_rounding, 0.0, g_perp * (norm / norm_perp))
    return g_perp
