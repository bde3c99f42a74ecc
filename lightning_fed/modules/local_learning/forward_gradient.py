"""Forward gradients: descent without a backward pass through the network (Baydin et al. 2022, arXiv 2202.08587)."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor
from torch.func import functional_call, jvp

from lightning_fed.checks import check_counts
from lightning_fed.modules.image_classifier import Batch, ImageClassifier

STATISTICS = ("running_mean", "running_var", "num_batches_tracked")


class ForwardGradient(ImageClassifier):
    """An image classifier that steps along ``(dL/dv) v``, v a random direction in the space of its P weights.

    One forward pass yields the loss and its directional derivative (``torch.func.jvp``) without storing activations.
    The estimate is unbiased, but its expected squared norm is ``P + 2`` times that of the gradient, so larger networks
    need smaller learning rates. It serves as a baseline for :class:`~lightning_fed.modules.LocalLearning`, not for
    practical training.

    Args:
        directions: number of random directions averaged per step. Each costs a forward pass.
        **classifier: keyword arguments for :class:`~lightning_fed.modules.ImageClassifier`.
    """

    def __init__(self, directions: int = 1, **classifier: Any) -> None:
        check_counts(directions=directions)
        super().__init__(**classifier)
        self.directions = directions

    def training_step(self, batch: Batch, batch_idx: int) -> Tensor:
        images, labels = batch
        weights = {name: weight for name, weight in self.model.named_parameters() if weight.requires_grad}
        point = {name: weight.detach() for name, weight in weights.items()}
        statistics = {name: each for name, each in self.model.named_buffers() if name.endswith(STATISTICS)}

        def loss_at(point: dict[str, Tensor]) -> tuple[Tensor, Any]:
            buffers = {name: each.clone() for name, each in statistics.items()}  # jvp forbids writes to them
            logits = functional_call(self.model, point | buffers, images)
            return self.loss(logits, labels), (logits, buffers)

        along = torch.zeros(())
        for _ in range(self.directions):
            v = {name: torch.randn_like(weight) for name, weight in point.items()}
            with torch.no_grad():
                loss, slope, (logits, buffers) = jvp(loss_at, (point,), (v,), has_aux=True)
            # A function of the weights whose value here is 0, and whose gradient is (dL/dv) v.
            along = along + slope * sum((v[name] * (weights[name] - point[name])).sum() for name in v)
        for name, buffer in statistics.items():
            buffer.copy_(buffers[name])
        self.log_training(logits, labels, loss)
        return loss + along / self.directions
