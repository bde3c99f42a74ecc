"""How far the gradients of single samples agree: coherence (Chatterjee, Zielinski 2020) and gradient noise scale."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

import torch
from torch import Tensor

from lightning_fed._lightning import LightningModule, Trainer, extract_batch_size
from lightning_fed.callbacks.figures import plot_line, style
from lightning_fed.callbacks.geometry.loss_monitor import LossMonitor, Measured
from lightning_fed.checks import check_counts
from lightning_fed.curvature import Loss

if TYPE_CHECKING:
    from matplotlib.axes import Axes


class GradientCoherence(LossMonitor):
    """Measures the coherence of per-sample gradients and the gradient noise scale.

    For timing, sample selection and supported strategies, see
    :class:`~lightning_fed.callbacks.geometry.loss_monitor.LossMonitor`. The samples' gradients ``g_1 ... g_m`` are
    computed one by one in evaluation mode. Logged metrics:

    * ``coherence/m_coherence``: ``||sum_i g_i||^2 / sum_i ||g_i||^2`` (arXiv 2008.01217): m if all are equal, 1 if they
      are orthogonal, 0 if they cancel;
    * ``coherence/noise_scale``: ``tr(S) / ||G||^2``, S the covariance of single gradients, G their true mean, without
      the bias of m samples (McCandlish et al. 2018, equation 2.9 and appendix A.1). Batches much smaller than that gain
      from more samples, larger ones hardly. Infinite where m samples cannot tell G from zero.

    Near the end of training both are uninformative: the sum of gradients is zero at a minimum, whatever the data.

    Args:
        num_samples: number of samples m. Each costs a forward and a backward pass.
        every_n_epochs: number of epochs between measurements.
        data: ``"train"`` for the training dataset, or ``"val"`` for that of the first validation loader. It must have a
            length.
        loss: function that maps the module and a batch (on its device) to a scalar loss. None uses ``training_step``.
        prefix: prefix of the logged metric names. Each instance needs its own.

    Raises:
        ValueError: if an argument is out of range; in the cases listed for ``LossMonitor``; at the first measurement,
            if the data cannot be loaded by single samples.
    """

    def __init__(
        self,
        num_samples: int = 64,
        every_n_epochs: int = 1,
        data: Literal["train", "val"] = "train",
        loss: Callable[[LightningModule, Any], Tensor] | None = None,
        prefix: str = "coherence",
    ) -> None:
        check_counts(2, num_samples=num_samples)
        super().__init__(every_n_epochs, num_samples, 1, data, "eval", loss, prefix)

    def measure(self, trainer: Trainer, module: LightningModule, losses: list[Loss]) -> Measured:
        sizes = {extract_batch_size(batch) for batch in self.batches}
        if sizes != {1}:
            raise ValueError(
                f"{type(self).__name__} needs per-sample gradients, but data={self.data!r} comes in batches of "
                f"{max(sizes)} from a stream or sampler that cannot be rebatched. Select the other loader with data=."
            )
        parameters = [parameter for parameter in module.parameters() if parameter.requires_grad]
        found = coherence(
            torch.autograd.grad(loss(), parameters, allow_unused=True, materialize_grads=True) for loss in losses
        )
        return Measured(found._asdict())

    def draw(self) -> list[Callable[[Axes], None]]:
        return [self._draw_coherence, self._draw_noise]

    def _draw_coherence(self, axes: Axes) -> None:
        plot_line(axes, *zip(*self.curves["m_coherence"]))
        axes.axhline(1, color="0.4", linestyle="--", label="orthogonal gradients")
        style(axes, f"Coherence of {self.num_batches} samples' gradients", legend=True)

    def _draw_noise(self, axes: Axes) -> None:
        finite = [(done, scale) for done, scale in self.curves["noise_scale"] if math.isfinite(scale)]
        if finite:
            plot_line(axes, *zip(*finite))
            axes.set_yscale("log")
        style(axes, "Gradient noise scale, in samples")


class Coherence(NamedTuple):
    """See :class:`GradientCoherence`."""

    m_coherence: float
    noise_scale: float


def coherence(gradients: Iterable[Sequence[Tensor]]) -> Coherence:
    """Of m gradients, each a tensor for each parameter; only their sum is kept. NaN if all are zero.

    With q the coherence, unbiased estimates of ``tr(S)`` and ``||G||^2`` are ``(m - q) / (m - 1)`` and
    ``(q - 1) / (m - 1)`` times the mean of ``||g_i||^2``, so that the noise scale is ``(m - q) / (q - 1)``.
    """
    total: list[Tensor] = []
    count, squares = 0, 0.0
    for gradient in gradients:
        wide = [g.detach().to(torch.promote_types(g.dtype, torch.float32)) for g in gradient]
        count, squares = count + 1, squares + square(wide)
        total = [sum_ + g for sum_, g in zip(total, wide)] if total else wide
    if squares == 0:
        return Coherence(math.nan, math.nan)
    q = square(total) / squares
    return Coherence(q, (count - q) / (q - 1) if q > 1 else math.inf)


def square(tensors: Sequence[Tensor]) -> float:
    """The squared 2-norm of many tensors as one vector."""
    return float(torch.stack([norm.double() for norm in torch._foreach_norm(list(tensors))]).square().sum())
