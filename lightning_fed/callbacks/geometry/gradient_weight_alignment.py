"""Whether single samples pull the classifier where it points already, which tells of wrong labels."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Literal

import torch
from torch import Tensor

from lightning_fed._lightning import LightningModule, Trainer
from lightning_fed.callbacks.figures import plot_line, style
from lightning_fed.callbacks.geometry.classifier_in_loss import ClassifierMonitor, pulled_by
from lightning_fed.callbacks.geometry.loss_monitor import Measured
from lightning_fed.curvature import Loss

if TYPE_CHECKING:
    from matplotlib.axes import Axes

QUANTILES = {"low": 0.1, "high": 0.9}


class GradientWeightAlignment(ClassifierMonitor):
    """Measures the cosine between each sample's descent direction and the classifier's weight, ``cos(-grad_W l_i, W)``.

    For timing, sample selection and supported strategies, see
    :class:`~lightning_fed.callbacks.geometry.loss_monitor.LossMonitor`. Logged metrics: ``alignment/mean`` over the
    samples, and the quantiles ``alignment/low`` (0.1) and ``alignment/high`` (0.9). With label noise the mean falls
    when the network begins to memorize the noisy labels.

    The idea is gradient-weight alignment (GWA), whose score is ``mean / (excess kurtosis + 1.2)``. That has a pole at
    -1.2, the kurtosis of a uniform distribution, which cosines pass where part of the labels is wrong; so the plain
    mean is logged. The authors gather cosines from training steps; here all are those of one model in evaluation mode.

    Args:
        head: dotted name of the classifier, a linear layer. None uses the last layer with a weight matrix that runs in
            the loss.
        every_n_epochs: number of epochs between measurements.
        num_batches: number of fixed batches to measure on. Each costs a forward pass and a backward pass through the
            loss alone.
        batch_size: number of samples per batch. None uses the loader's batch size.
        data: ``"train"`` for the training dataset, or ``"val"`` for that of the first validation loader.
        loss: function that maps the module and a batch (on its device) to the mean loss. None uses ``training_step``.
        prefix: prefix of the logged metric names. Each instance needs its own.

    Raises:
        ValueError: if an argument is out of range; in the cases listed for ``LossMonitor``; at the start of the fit, if
            there is no layer ``head``; at the first measurement, if the loss does not depend on it.
    """

    def __init__(
        self,
        head: str | None = None,
        every_n_epochs: int = 1,
        num_batches: int = 8,
        batch_size: int | None = None,
        data: Literal["train", "val"] = "train",
        loss: Callable[[LightningModule, Any], Tensor] | None = None,
        prefix: str = "alignment",
    ) -> None:
        super().__init__(head, every_n_epochs, num_batches, batch_size, data, loss, prefix)

    def measure(self, trainer: Trainer, module: LightningModule, losses: list[Loss]) -> Measured:
        found = [pulled_by(loss, module, self.head) for loss in losses]
        cosines = torch.cat([alignment(each.layer.weight, each.features, each.pull) for each in found])  # type: ignore[arg-type]
        is_counted = torch.cat([each.pull.ne(0).any(dim=-1).flatten() for each in found])  # unlike an ignored label
        cosines = cosines[is_counted.to(cosines.device)] if is_counted.any() else cosines
        quantiles = {name: float(cosines.quantile(share)) for name, share in QUANTILES.items()}
        return Measured({"mean": float(cosines.mean()), **quantiles})

    def draw(self) -> list[Callable[[Axes], None]]:
        return [self._draw_alignment]

    def _draw_alignment(self, axes: Axes) -> None:
        epochs, means = zip(*self.curves["mean"])
        plot_line(axes, epochs, means)
        low, high = ([value for _, value in self.curves[name]] for name in QUANTILES)
        axes.fill_between(epochs, low, high, alpha=0.25, linewidth=0)
        style(axes, "Alignment with the classifier, 10 to 90 %")


def alignment(weight: Tensor, features: Tensor, pull: Tensor) -> Tensor:
    """``cos(-grad_W l_i, W)`` of each sample, float64 ``[B]``; 0 where a sample's gradient is zero.

    The gradient of a linear layer's weight is the outer product of ``pull_i`` and ``features_i``.

    Args:
        weight: W, ``[C, d]``.
        features: of each sample, ``[..., d]``.
        pull: gradients of the samples' losses with respect to the logits, ``[..., C]``, each times any positive number.
    """
    W, h, p = weight.detach().double(), features.flatten(0, -2).double(), pull.flatten(0, -2).double()
    lengths = p.norm(dim=1) * h.norm(dim=1) * W.norm()
    return torch.where(lengths > 0, -(p @ W * h).sum(dim=1) / lengths, 0.0)
