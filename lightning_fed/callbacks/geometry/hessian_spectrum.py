"""The whole spectrum of the loss's Hessian while a model trains: bulk, outliers, and where the gradient lies in it."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Literal

import torch
from torch import Tensor

from lightning_fed._lightning import LightningModule, Trainer
from lightning_fed.callbacks.figures import plot_line, style
from lightning_fed.callbacks.geometry.loss_monitor import SEED, LossMonitor, Measured
from lightning_fed.checks import check_counts
from lightning_fed.curvature import Hessian, Loss, Spectrum, lanczos, random_signs

if TYPE_CHECKING:
    from matplotlib.axes import Axes

# Of the largest eigenvalue: what is larger is called an outlier.
OUTLIER = 0.1
# In the picture: points of the axis, and how wide an eigenvalue is drawn, as a share of it.
POINTS, WIDTH = 500, 0.01


class HessianSpectrum(LossMonitor):
    """Estimates the Hessian spectrum and the fraction of the gradient in its top eigenspace.

    For timing, sample selection and supported strategies, see
    :class:`~lightning_fed.callbacks.geometry.loss_monitor.LossMonitor`. The logged metrics describe the eigenvalues of
    the Hessian of the mean loss:

    * ``spectrum/largest`` and ``spectrum/smallest`` (negative: the model is not at a minimum);
    * ``spectrum/outliers``: an estimate of how many are above a tenth of the largest, the tail beside the bulk at zero,
      in trained classifiers about as many as classes; and its standard error ``spectrum/outliers_error``;
    * ``spectrum/gradient_in_top``: ``||P g||^2 / ||g||^2``, g the gradient of the same loss, P the projection on the
      eigenvectors of the ``top`` largest (Gur-Ari, Roberts, Dyer 2018). NaN if g is zero.

    The plot shows the density at the first and at the last measurement.

    Args:
        top: number of eigenvectors for ``gradient_in_top``, typically the number of classes.
        steps: number of Lanczos steps. Each costs a Hessian-vector product and memory for a copy of the weights. Too
            few steps overestimate ``gradient_in_top`` early in training, before the top eigenvalues separate.
        probes: number of random vectors that the density is averaged over, at least 2. There are ``(probes + 1) steps``
            products.
        every_n_epochs: number of epochs between measurements.
        num_batches: number of fixed batches to measure on. With more than one, each is re-evaluated in every
            Hessian-vector product.
        batch_size: number of samples per batch. None uses the loader's batch size.
        data: ``"train"`` for the training dataset, or ``"val"`` for that of the first validation loader.
        mode: ``"eval"`` for evaluation mode, or ``"train"`` for training mode with a fixed dropout mask.
        loss: function that maps the module and a batch (on its device) to a scalar loss. None uses ``training_step``.
        prefix: prefix of the logged metric names. Each instance needs its own.

    Raises:
        ValueError: if an argument is out of range; and in the cases listed for ``LossMonitor``.
    """

    def __init__(
        self,
        top: int = 10,
        steps: int = 40,
        probes: int = 4,
        every_n_epochs: int = 30,
        num_batches: int = 1,
        batch_size: int | None = None,
        data: Literal["train", "val"] = "train",
        mode: Literal["eval", "train"] = "eval",
        loss: Callable[[LightningModule, Any], Tensor] | None = None,
        prefix: str = "spectrum",
    ) -> None:
        super().__init__(every_n_epochs, num_batches, batch_size, data, mode, loss, prefix)
        check_counts(top=top, steps=steps)
        check_counts(2, probes=probes)
        if top >= steps:
            raise ValueError(
                f"top={top} must be less than steps={steps}, because each Lanczos step finds at most one eigenvalue."
            )
        self.top, self.steps, self.probes = top, steps, probes

    def measure(self, trainer: Trainer, module: LightningModule, losses: list[Loss]) -> Measured:
        """Measure the spectrum. The profile holds pairs of an eigenvalue and its estimated multiplicity."""
        hessian = Hessian(losses, module.parameters())
        seen = [lanczos(hessian, z, self.steps) for z in random_signs(hessian, self.probes, SEED)]
        largest = max(float(spectrum.eigenvalues[-1]) for spectrum in seen)
        counts = hessian.size * torch.stack([share_above(spectrum, OUTLIER * largest) for spectrum in seen])
        values = {
            "largest": largest,
            "smallest": min(float(spectrum.eigenvalues[0]) for spectrum in seen),
            "outliers": float(counts.mean()),
            "outliers_error": float(counts.std()) / math.sqrt(self.probes),
            "gradient_in_top": math.nan,
        }
        gradient = torch.cat([part.flatten() for part in hessian.gradient()])
        if gradient.any():
            values["gradient_in_top"] = float(lanczos(hessian, gradient, self.steps).shares[-self.top :].sum())
        density = [
            [value, hessian.size * share / self.probes]
            for spectrum in seen
            for value, share in zip(spectrum.eigenvalues.tolist(), spectrum.shares.tolist())
        ]
        return Measured(values, density)

    def draw(self) -> list[Callable[[Axes], None]]:
        return [self._draw_density, self._draw_gradient]

    def _draw_density(self, axes: Axes) -> None:
        spectra = {done: torch.tensor(pairs) for done, pairs in self.profiles}
        eigenvalues = torch.cat([pairs[:, 0] for pairs in spectra.values()])
        low, high = float(eigenvalues.min()), float(eigenvalues.max())
        width = WIDTH * (high - low) or 1.0
        x = torch.linspace(low - 3 * width, high + 3 * width, POINTS)
        for (done, pairs), colour in zip(spectra.items(), ("0.5", "C0")):
            near = (-((x[:, None] - pairs[:, 0]) / width).square() / 2).exp()
            axes.plot(x, near @ pairs[:, 1], color=colour, label=f"epoch {done}")
        axes.set_yscale("log")
        axes.set_ylim(bottom=0.1)
        style(axes, "Hessian eigenvalue density", "eigenvalue", legend=True)

    def _draw_gradient(self, axes: Axes) -> None:
        plot_line(axes, *zip(*self.curves["gradient_in_top"]))
        axes.set_ylim(0, 1)
        style(axes, f"Gradient fraction in the top {self.top} eigenvectors")


def share_above(spectrum: Spectrum, threshold: float) -> Tensor:
    return spectrum.shares[spectrum.eigenvalues > threshold].sum()
