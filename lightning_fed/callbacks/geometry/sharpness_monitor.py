"""Follows the curvature of the training loss while a model trains, under any strategy and without a change to it."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Literal

from torch import Tensor
from torch.optim import SGD

from lightning_fed._lightning import LightningModule, Trainer
from lightning_fed.callbacks.figures import plot_line, style
from lightning_fed.callbacks.geometry.loss_monitor import SEED, LossMonitor, Measured
from lightning_fed.checks import check_counts, check_numbers
from lightning_fed.curvature import Hessian, Loss, loss_along, stability_threshold, top_eigenvalue, trace
from lightning_fed.sharpness import ascent, check_ball

if TYPE_CHECKING:
    from matplotlib.axes import Axes

# The loss is looked at for 0, 1, ..., 10 times rho.
MULTIPLES = range(11)


class SharpnessMonitor(LossMonitor):
    """Measures the top Hessian eigenvalue, the Hessian trace and the loss increase under SAM's perturbation.

    For timing, sample selection and supported strategies, see
    :class:`~lightning_fed.callbacks.geometry.loss_monitor.LossMonitor`. Logged metrics:

    * ``sharpness/top_eigenvalue``: the largest (not: largest in magnitude) of the Hessian of the mean loss;
    * ``sharpness/trace``, and its standard error ``sharpness/trace_error``;
    * ``sharpness/ascent_rise``: ``L(w + rho g / ||g||) - L(w)``, g the gradient of the same batch: SAM's sharpness;
    * if the optimizer is one ``torch.optim.SGD`` with one learning rate: ``sharpness/threshold``, at which full-batch
      descent on a quadratic becomes unstable (``2 / lr``; more with momentum), and ``sharpness/stability``,
      ``top_eigenvalue / threshold``, which is ``top_eigenvalue lr / 2`` for plain SGD: 1 is the edge of stability.

    Args:
        every_n_epochs: number of epochs between measurements.
        num_batches: number of fixed batches to measure on; more of them cost time, not memory.
        batch_size: number of samples per batch. None uses the loader's batch size.
        data: ``"train"`` for the training dataset, or ``"val"`` for that of the first validation loader.
        rho: perturbation radius of ``ascent_rise``. The plot extends to ten times this radius.
        iterations: maximum number of power iterations.
        tolerance: power iteration stops early if ``||H v - value v||`` is below this fraction of the value.
        trace_samples: number of random vectors for Hutchinson's trace estimate.
        mode: ``"eval"`` for evaluation mode, or ``"train"`` for training mode with a fixed dropout mask.
        loss: function that maps the module and a batch (on its device) to a scalar loss. None uses ``training_step``.
        prefix: prefix of the logged metric names. Each instance needs its own.

    Raises:
        ValueError: if an argument is out of range; and in the cases listed for ``LossMonitor``.
    """

    def __init__(
        self,
        every_n_epochs: int = 10,
        num_batches: int = 1,
        batch_size: int | None = None,
        data: Literal["train", "val"] = "train",
        rho: float = 0.05,
        iterations: int = 100,
        tolerance: float = 0.01,
        trace_samples: int = 20,
        mode: Literal["eval", "train"] = "eval",
        loss: Callable[[LightningModule, Any], Tensor] | None = None,
        prefix: str = "sharpness",
    ) -> None:
        super().__init__(every_n_epochs, num_batches, batch_size, data, mode, loss, prefix)
        check_counts(iterations=iterations)
        check_counts(2, trace_samples=trace_samples)
        check_numbers(tolerance=tolerance)
        if not 0 < tolerance < 1:
            raise ValueError(f"tolerance={tolerance} must be in (0, 1): it is relative to the eigenvalue.")
        check_ball(rho)
        if rho == 0:
            raise ValueError(
                "rho=0 does not perturb the weights. Use a positive radius, such as SAM's default of 0.05."
            )
        self.rho, self.iterations, self.tolerance, self.trace_samples = rho, iterations, tolerance, trace_samples

    @property
    def radii(self) -> list[float]:
        """Distances from the model, along the ascent direction, at which the loss is measured."""
        return [self.rho * multiple for multiple in MULTIPLES]

    def measure(self, trainer: Trainer, module: LightningModule, losses: list[Loss]) -> Measured:
        """Measure the curvature. The profile holds the loss at each radius."""
        hessian = Hessian(losses, module.parameters())
        gradient = hessian.gradient()
        top = top_eigenvalue(hessian, self.iterations, self.tolerance, seed=SEED)
        estimate = trace(hessian, self.trace_samples, seed=SEED)
        direction = ascent(hessian.parameters, gradient, rho=1.0)
        profile = loss_along(losses, hessian.parameters, direction, self.radii)
        values = {
            "top_eigenvalue": top.value,
            "trace": estimate.value,
            "trace_error": estimate.error,
            "ascent_rise": profile[1] - profile[0],
        }
        threshold = threshold_of(trainer)
        if threshold is not None:
            values |= {"threshold": threshold, "stability": top.value / threshold}
        return Measured(values, profile)

    # ------------------------------------------------------------------------------------------------------ pictures

    def draw(self) -> list[Callable[[Axes], None]]:
        return [self._draw_eigenvalues, self._draw_trace, self._draw_profiles]

    def _draw_eigenvalues(self, axes: Axes) -> None:
        plot_line(axes, *zip(*self.curves["top_eigenvalue"]), label="top eigenvalue")
        if "threshold" in self.curves:
            axes.plot(*zip(*self.curves["threshold"]), color="0.4", linestyle="--", label="edge of stability")
        values = [value for name in ("top_eigenvalue", "threshold") for _, value in self.curves.get(name, [])]
        if min(values) > 0:
            axes.set_yscale("log")
        style(axes, "Top Hessian eigenvalue", legend="threshold" in self.curves)

    def _draw_trace(self, axes: Axes) -> None:
        epochs, values = zip(*self.curves["trace"])
        errors = [error for _, error in self.curves["trace_error"]]
        plot_line(axes, epochs, values)
        low, high = ([value + sign * error for value, error in zip(values, errors)] for sign in (-1, 1))
        axes.fill_between(epochs, low, high, alpha=0.25, linewidth=0)
        style(axes, "Trace of the Hessian, and standard error")

    def _draw_profiles(self, axes: Axes) -> None:
        for (done, losses), colour in zip(self.profiles, ("0.5", "C0")):
            plot_line(axes, self.radii, losses, color=colour, label=f"epoch {done}")
        axes.axvline(self.rho, color="0.8", linestyle=":", zorder=0)
        style(axes, "Loss along the ascent direction", "distance from the model", legend=True)


def threshold_of(trainer: Trainer) -> float | None:
    """The eigenvalue at the edge of stability of the Trainer's optimizer; None if it is not known."""
    if len(trainer.optimizers) != 1 or not isinstance(trainer.optimizers[0], SGD):
        return None
    settings = {
        (float(group["lr"]), group["momentum"], group["nesterov"], group["dampening"])
        for group in trainer.optimizers[0].param_groups
    }
    lr, momentum, nesterov, dampening = settings.pop()
    if settings or dampening or not 0 < lr < math.inf:
        return None
    return stability_threshold(lr, momentum, nesterov)
