"""Steps along the median of past gradients instead of their mean (Schaipp, Garrigos, Simsekli, Gower, TMLR 2025).

g gradient, m its estimated median, both of one parameter.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from lightning_fed._lightning import LightningModule, Trainer
from lightning_fed.callbacks.gradients.gradient_order import GradientCallback, gradients, has_overflowed
from lightning_fed.checks import check_numbers
from lightning_fed.federation.steps.hooks_in_use import EntrywiseCallback

STATE = "median"  # the estimates' place among the optimizer's state


class MedianGradient(GradientCallback, EntrywiseCallback):
    """Replaces each gradient with a running estimate of its median, which is robust to outliers.

    ``m <- m + clip(g - m, -tau, tau)`` for each element, from ``m = 0``; the optimizer steps along m (arXiv 2402.12828,
    where it is one of the forms of clipping). Momentum does the same without the clip, and estimates the mean. A larger
    ``tau`` keeps m closer to the latest gradient. Additional momentum in the optimizer may smooth too much.

    Use it for heavy-tailed gradient noise. The estimate takes about ``|g| / tau`` steps to warm up and ignores steps
    that the fp16 loss scaler skips. It is part of the optimizer state: under a federated strategy it is kept per
    client, and cleared each round with ``optimizer_state="reset"``.

    Args:
        tau: maximum change per step of each element of m. Start with the typical magnitude of a gradient element.

    Raises:
        ValueError: if ``tau`` is not positive, or at setup if a callback, optimizer or strategy is incompatible.
    """

    place = 3

    def __init__(self, tau: float) -> None:
        check_numbers("(0, inf)", tau=tau)
        self.tau = tau
        self._names: dict[Tensor, str] = {}

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        if stage == "fit":
            self.check(trainer)

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        self.check_optimizers(trainer)
        self._names = {parameter: name for name, parameter in pl_module.named_parameters()}

    @torch.no_grad()
    def on_before_optimizer_step(self, trainer: Trainer, pl_module: LightningModule, optimizer: Optimizer) -> None:
        if has_overflowed(trainer, optimizer):
            return
        medians: dict[str, Any] = optimizer.state[STATE]  # type: ignore[index]
        for w, g in gradients(optimizer):
            m = medians.setdefault(self._names[w], torch.zeros_like(g))
            m += (g - m).clamp(-self.tau, self.tau)
            g.copy_(m)
