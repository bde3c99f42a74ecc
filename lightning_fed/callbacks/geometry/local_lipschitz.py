"""How far a small change of the input can move the logits, while a model trains."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Literal

import torch
from torch import Tensor, nn

from lightning_fed._lightning import LightningModule, Trainer, rank_zero_info
from lightning_fed.callbacks.figures import plot_line, style
from lightning_fed.callbacks.geometry.feature_pass import layer_named
from lightning_fed.callbacks.geometry.lipschitz import interval_bound, sampled_bound
from lightning_fed.callbacks.geometry.loss_monitor import LossMonitor, Measured
from lightning_fed.checks import check_counts, check_names, check_numbers, given
from lightning_fed.curvature import Loss

if TYPE_CHECKING:
    from matplotlib.axes import Axes


class LocalLipschitz(LossMonitor):
    """Measures the local Lipschitz constant of the network, using the infinity norm on inputs and outputs.

    For timing, sample selection and supported strategies, see
    :class:`~lightning_fed.callbacks.geometry.loss_monitor.LossMonitor`. It logs bounds on ``max_k sum_j |df_k / dx_j|``
    in a box around each sample, averaged over samples:

    * ``lipschitz/lower``: the largest value at some points of the box;
    * ``lipschitz/upper``: an upper bound from interval arithmetic. It is useful in small boxes only. It is missing
      unless the network is an ``nn.Sequential`` of linear layers, convolutions, BatchNorm, average pooling, dropout,
      and ReLU, LeakyReLU, tanh or sigmoid; then a message names the layer.

    Args:
        epsilon: half the side of the box, in units of the inputs.
        points: number of points evaluated per box. Each costs one backward pass per batch and network output.
        network: dotted name of the network. None uses the outermost module that receives the same input as the first
            layer that runs in the loss.
        every_n_epochs: number of epochs between measurements.
        num_batches: number of fixed batches to measure on.
        batch_size: number of samples per batch. None uses the loader's batch size.
        data: ``"train"`` for the training dataset, or ``"val"`` for that of the first validation loader.
        loss: function that maps the module and a batch (on its device) to a scalar loss. None uses ``training_step``.
        prefix: prefix of the logged metric names. Each instance needs its own.

    Raises:
        ValueError: if an argument is out of range; in the cases listed for ``LossMonitor``; at the start of the fit, if
            there is no layer ``network``; at the first measurement, if it does not run in the loss, or its inputs are
            not floating point.
    """

    def __init__(
        self,
        epsilon: float = 0.01,
        points: int = 4,
        network: str | None = None,
        every_n_epochs: int = 1,
        num_batches: int = 1,
        batch_size: int | None = None,
        data: Literal["train", "val"] = "train",
        loss: Callable[[LightningModule, Any], Tensor] | None = None,
        prefix: str = "lipschitz",
    ) -> None:
        check_numbers("(0, inf)", epsilon=epsilon)
        check_counts(points=points)
        check_names(**given(network=network))
        super().__init__(every_n_epochs, num_batches, batch_size, data, "eval", loss, prefix)
        self.epsilon, self.points, self.network = epsilon, points, network
        self._has_upper = True

    def on_fit_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        super().on_fit_start(trainer, pl_module)
        self._has_upper = True
        if self.network is not None:
            layer_named(pl_module, self.network, "network")

    def measure(self, trainer: Trainer, module: LightningModule, losses: list[Loss]) -> Measured:
        root = module if self.network is None else layer_named(module, self.network, "network")
        lower, upper = [], []
        for loss in losses:
            network, x = network_in(loss, root)
            if not x.is_floating_point():
                raise ValueError(
                    f"network: the inputs of {type(network).__name__} are {x.dtype}, which cannot be perturbed "
                    "continuously: name a later part of the network, such as the layers after the embedding."
                )
            lower.append(sampled_bound(network, x, self.epsilon, self.points))
            if self._has_upper:
                upper += self._upper(network, x)
        values = {"lower": float(torch.cat(lower).mean())}
        return Measured(values | ({"upper": float(torch.cat(upper).mean())} if upper else {}))

    def _upper(self, network: nn.Module, x: Tensor) -> list[Tensor]:
        """Nothing for a network without such a bound, which is told once."""
        try:
            return [interval_bound(network, x, self.epsilon)]  # type: ignore[arg-type]
        except TypeError as reason:
            rank_zero_info(f"LocalLipschitz logs no {self.prefix}/upper: {reason}.")
            self._has_upper = False
            return []

    def draw(self) -> list[Callable[[Axes], None]]:
        return [self._draw_bounds]

    def _draw_bounds(self, axes: Axes) -> None:
        for name in ("upper", "lower"):
            if name in self.curves:
                plot_line(axes, *zip(*self.curves[name]), label=f"{name} bound")
        axes.set_yscale("log")
        style(axes, f"Lipschitz constant within {self.epsilon:g}", legend=True)


def network_in(loss: Loss, root: nn.Module) -> tuple[nn.Module, Tensor]:
    """The network that runs in a loss, and its inputs.

    It is the outermost module that gets the same tensor as the first layer, or an ``nn.Sequential`` inside it that does
    all of its work.

    Args:
        loss: is evaluated once.
        root: among whose modules it is, itself included.

    Raises:
        ValueError: if none of them runs.
    """
    calls: list[tuple[nn.Module, Any, Any]] = []  # inner modules end first

    def keep(layer: nn.Module, inputs: tuple[Any, ...], output: Any) -> None:
        if inputs and isinstance(inputs[0], Tensor) and isinstance(output, Tensor):
            calls.append((layer, inputs[0], output))

    hooks = [layer.register_forward_hook(keep) for layer in root.modules()]
    try:
        with torch.no_grad():
            loss()
    finally:
        for hook in hooks:
            hook.remove()
    if not calls:
        raise ValueError(f"network: no layer of {type(root).__name__} runs in the loss: name one that does.")
    x = calls[0][1]
    whole = [(layer, output) for layer, inputs, output in calls if inputs is x]
    outermost, result = whole[-1]
    same: list[nn.Module] = [layer for layer, output in whole if output is result and isinstance(layer, nn.Sequential)]
    return (same or [outermost])[-1], x.detach()
