"""Batches that grow with the noise of gradients: AdAdaGrad's norm test (Lau, Liu, Kolar 2024, arXiv 2402.11215)."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Literal

from torch import Tensor

from lightning_fed._lightning import GradientAccumulationScheduler, LightningModule, Trainer
from lightning_fed.callbacks.figures import plot_line, style
from lightning_fed.callbacks.geometry.feature_pass import federation_in, training_loader
from lightning_fed.callbacks.geometry.gradient_coherence import GradientCoherence
from lightning_fed.callbacks.geometry.loss_monitor import Measured
from lightning_fed.checks import check_counts, check_numbers
from lightning_fed.curvature import Loss

if TYPE_CHECKING:
    from matplotlib.axes import Axes


class AdaptiveBatchSize(GradientCoherence):
    """Increases the batch size between epochs to ``b = tr(S) / (eta^2 ||g||^2)`` samples. It never decreases.

    g is the mean and S the covariance of the gradients of m fixed samples, so the mean of b gradients has relative
    error eta. The authors instead test the current batch at every step. For pure noise b is about ``m / eta^2``, so
    choose m large enough for the batch size you want to reach.

    Batches grow by accumulation (``trainer.accumulate_grad_batches``), so the loader and memory use are unchanged. The
    learning rate is not adjusted, and schedules should count epochs, not steps. The callback logs ``batch_size/wanted``
    (b) and the metrics that :class:`~lightning_fed.callbacks.GradientCoherence` logs, under this prefix.

    Args:
        max_batch_size: maximum number of samples per optimizer step, over all ranks.
        eta: tolerated relative error of the gradient. The authors use 0.5 for CIFAR-10 and 0.1 for MNIST.
        num_samples: number of samples m. Each costs a forward and a backward pass.
        every_n_epochs: number of epochs between measurements. The first one precedes training.
        data: ``"train"`` for the training dataset, or ``"val"`` for that of the first validation loader.
        loss: function that maps the module and a batch (on its device) to a scalar loss. None uses ``training_step``.
        prefix: prefix of the logged metric names.

    Raises:
        ValueError: if an argument is out of range; at the start of the fit, in federated training, with manual
            optimization, beside a ``GradientAccumulationScheduler``, or if the training loader has no batch size or a
            larger one than ``max_batch_size``.
    """

    def __init__(
        self,
        max_batch_size: int,
        eta: float = 0.5,
        num_samples: int = 64,
        every_n_epochs: int = 1,
        data: Literal["train", "val"] = "train",
        loss: Callable[[LightningModule, Any], Tensor] | None = None,
        prefix: str = "batch_size",
    ) -> None:
        check_counts(max_batch_size=max_batch_size)
        check_numbers("(0, inf)", eta=eta)
        super().__init__(num_samples, every_n_epochs, data, loss, prefix)
        self.max_batch_size, self.eta = max_batch_size, eta
        self._samples = 1  # of a step without accumulation, over all ranks

    def on_fit_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        super().on_fit_start(trainer, pl_module)
        if (strategy := federation_in(trainer)) is not None:
            raise ValueError(
                f"AdaptiveBatchSize changes the batch size between epochs, but {type(strategy).__name__} requires a "
                "fixed batch size. Remove the callback and set the loader's batch_size; GradientCoherence can "
                "estimate a suitable value."
            )
        if not pl_module.automatic_optimization:
            raise ValueError(
                f"AdaptiveBatchSize accumulates gradients, but {type(pl_module).__name__} has manual optimization: "
                "use automatic optimization."
            )
        others: list[Any] = trainer.callbacks  # type: ignore[attr-defined]
        if any(isinstance(callback, GradientAccumulationScheduler) for callback in others):
            raise ValueError(
                "AdaptiveBatchSize and GradientAccumulationScheduler both control gradient accumulation. Remove one "
                "of them."
            )

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        size = training_loader(trainer).batch_size
        if size is None:
            raise ValueError("AdaptiveBatchSize must know the training loader's batch_size, which is None: set one.")
        self._samples = size * trainer.world_size
        if self._samples > self.max_batch_size:
            raise ValueError(
                f"max_batch_size={self.max_batch_size} is below the {self._samples} samples of a step without "
                "accumulation: raise it, or lower the loader's batch_size."
            )
        super().on_train_start(trainer, pl_module)
        self._grow(trainer)

    def on_train_epoch_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        super().on_train_epoch_end(trainer, pl_module)
        self._grow(trainer)

    def measure(self, trainer: Trainer, module: LightningModule, losses: list[Loss]) -> Measured:
        values = super().measure(trainer, module, losses).values
        return Measured({**values, "wanted": norm_test(values["m_coherence"], len(losses), self.eta)})

    def _grow(self, trainer: Trainer) -> None:
        """Accumulate as many batches as the largest test so far has asked for."""
        wanted = max((size for _, size in self.curves["wanted"] if not math.isnan(size)), default=1.0)
        wanted = trainer.strategy.broadcast(wanted)  # ranks may have seen different samples of an iterable data set
        most = self.max_batch_size // self._samples
        batches = math.ceil(min(wanted / self._samples, most))
        trainer.accumulate_grad_batches = max(trainer.accumulate_grad_batches, batches)

    def draw(self) -> list[Callable[[Axes], None]]:
        return [*super().draw(), self._draw_wanted]

    def _draw_wanted(self, axes: Axes) -> None:
        plot_line(axes, *zip(*((done, min(size, self.max_batch_size)) for done, size in self.curves["wanted"])))
        style(axes, f"Batch size for an error of {self.eta:g}")


def norm_test(m_coherence: float, num_samples: int, eta: float) -> float:
    """``tr(S) / (eta^2 ||g||^2)`` of m gradients, S with m - 1 in its denominator, from their coherence q.

    ``||g||^2 = q a / m`` and ``tr(S) = (1 - q / m) a m / (m - 1)``, a the mean of ``||g_i||^2``.
    """
    q, m = m_coherence, num_samples
    return math.inf if q == 0 else m * (m - q) / ((m - 1) * q * eta**2)
