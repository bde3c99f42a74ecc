"""Early signs of trouble: logits that only grow, softmax that has rounded to certainty, steps out of proportion."""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any, Literal

import torch
from torch import Tensor, nn
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.utils._python_dispatch import TorchDispatchMode

from lightning_fed._lightning import LightningModule, Trainer
from lightning_fed.callbacks.figures import plot_line, style
from lightning_fed.callbacks.geometry.classifier_in_loss import ClassifierMonitor, pulled_by
from lightning_fed.callbacks.geometry.feature_pass import federation_in
from lightning_fed.callbacks.geometry.loss_monitor import Measured
from lightning_fed.curvature import Loss

if TYPE_CHECKING:
    from matplotlib.axes import Axes

SHARES = {"softmax_collapse": "softmax collapse", "radial": "cosine of descent and weights"}
SIZES = {
    "logit_norm": "norm of logits",
    "attention_logit": "largest attention logit",
    "update_ratio": "update / weights",
}


class HealthMonitor(ClassifierMonitor):
    """Measures early signs of divergence and stalled training.

    For timing, sample selection and supported strategies, see
    :class:`~lightning_fed.callbacks.geometry.loss_monitor.LossMonitor`. Logged metrics:

    * ``health/softmax_collapse``: the fraction of samples (or tokens) whose loss no longer increases any logit, because
      in the logits' dtype the softmax has rounded to 1 at the label (Prieto et al. 2025, arXiv 2501.04697). Between two
      classes that takes a gap of 16.6 in float32, of 5.5 in bfloat16. It applies to losses with a softmax only, and
      counts tokens that the loss ignores;
    * ``health/radial``: the cosine between ``-g`` and w, g the gradient and w all trainable weights: 1 if descent only
      scales the network up (naive loss minimization, likewise);
    * ``health/logit_norm``: the mean 2-norm of a sample's logits;
    * ``health/attention_logit``, if the loss has attention: the largest input to its softmax. If it grows without
      bound, attention collapses to one position and training diverges; LayerNorm on queries and keys prevents this
      (Wortsman et al. 2023, arXiv 2309.14322);
    * ``health/update_ratio``: ``||w_after - w|| / ||w||`` of the epoch's last step. Not in federated training, where
      each client steps on its own.

    Args:
        head: dotted name of the layer that yields the logits ``[..., classes]``. None uses the last layer with a weight
            matrix that runs in the loss.
        every_n_epochs: number of epochs between measurements.
        num_batches: number of fixed batches to measure on. Each costs a forward and a backward pass.
        batch_size: number of samples per batch. None uses the loader's batch size.
        data: ``"train"`` for the training dataset, or ``"val"`` for that of the first validation loader.
        loss: function that maps the module and a batch (on its device) to a scalar loss. None uses ``training_step``.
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
        prefix: str = "health",
    ) -> None:
        super().__init__(head, every_n_epochs, num_batches, batch_size, data, loss, prefix)
        self._weights: list[Tensor] = []
        self._update_ratio: float | None = None

    # -------------------------------------------------------------------------------------------- the optimizer's step

    def on_train_batch_start(self, trainer: Trainer, pl_module: LightningModule, batch: Any, batch_idx: int) -> None:
        if trainer.is_last_batch and federation_in(trainer) is None:  # it steps, however many are accumulated
            self._weights = [parameter.detach().clone() for parameter in trainable(pl_module)]

    def on_train_batch_end(
        self, trainer: Trainer, pl_module: LightningModule, outputs: Any, batch: Any, batch_idx: int
    ) -> None:
        if self._weights:
            changes = [after.detach() - before for after, before in zip(trainable(pl_module), self._weights)]
            self._update_ratio = math.sqrt(ratio(product(changes, changes), product(self._weights, self._weights)))
            self._weights = []

    # --------------------------------------------------------------------------------------------------------- the loss

    def measure(self, trainer: Trainer, module: LightningModule, losses: list[Loss]) -> Measured:
        parameters = trainable(module)
        descent = [torch.zeros_like(parameter, dtype=torch.float32) for parameter in parameters]
        collapsed, norms, attention = [], [], LargestAttentionLogit()
        for loss in losses:
            with attention:
                _, _, logits, pull, gradients = pulled_by(loss, module, self.head, parameters)
            torch._foreach_sub_(descent, [gradient.float() for gradient in gradients])
            collapsed.append((pull >= 0).all(dim=-1).flatten())
            norms.append(logits.float().norm(dim=-1).flatten())
        lengths = product(descent, descent) * product(parameters, parameters)
        values = {
            "softmax_collapse": float(torch.cat(collapsed).float().mean()),
            "radial": ratio(product(descent, parameters), math.sqrt(lengths)),
            "logit_norm": float(torch.cat(norms).mean()),
        }
        if attention.largest > -math.inf:
            values["attention_logit"] = attention.largest
        if self._update_ratio is not None:
            values["update_ratio"], self._update_ratio = self._update_ratio, None
        return Measured(values)

    def draw(self) -> list[Callable[[Axes], None]]:
        return [self._draw_shares, self._draw_sizes]

    def _draw_shares(self, axes: Axes) -> None:
        for name, label in SHARES.items():
            plot_line(axes, *zip(*self.curves[name]), label=label)
        style(axes, "Softmax and descent", legend=True)

    def _draw_sizes(self, axes: Axes) -> None:
        for name, label in SIZES.items():
            if name in self.curves:
                plot_line(axes, *zip(*self.curves[name]), label=label)
        axes.set_yscale("log")
        style(axes, "Logits and steps", legend=True)


class LargestAttentionLogit(TorchDispatchMode):
    """Sees what goes into every softmax over attention scores, ``[..., queries, keys]``, whoever computes it.

    Fused kernels, which have no such step, are replaced inside by PyTorch's plain one.
    """

    def __init__(self) -> None:
        super().__init__()
        self.largest = -math.inf
        self._plain = ExitStack()

    def __enter__(self) -> LargestAttentionLogit:
        self._plain.enter_context(sdpa_kernel(SDPBackend.MATH))
        super().__enter__()
        return self

    def __exit__(self, *error: Any) -> None:
        super().__exit__(*error)
        self._plain.close()

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        softmaxes = torch.ops.aten._softmax.default, torch.ops.aten._safe_softmax.default
        if func in softmaxes and args[0].ndim > 2:
            self.largest = max(self.largest, float(args[0].max()))
        return func(*args, **(kwargs or {}))


def trainable(module: nn.Module) -> list[nn.Parameter]:
    return [parameter for parameter in module.parameters() if parameter.requires_grad]


def product(one: list[Any], other: list[Any]) -> float:
    """The inner product of many tensors as two vectors, in float64."""
    return float(sum((a.detach().double() * b.detach().double()).sum() for a, b in zip(one, other)))


def ratio(above: float, below: float) -> float:
    """NaN where there is none."""
    return above / below if below else math.nan
