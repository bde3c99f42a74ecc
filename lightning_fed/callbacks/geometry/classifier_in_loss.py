"""What a loss does to the classifier that it is computed from, whoever writes the training step.

Shapes: ... = samples, or samples and tokens; C = classes, d = numbers of a feature.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any, Literal, NamedTuple

import torch
from torch import Tensor, nn

from lightning_fed._lightning import LightningModule, Trainer
from lightning_fed.callbacks.geometry.feature_pass import layer_named
from lightning_fed.callbacks.geometry.loss_monitor import LossMonitor
from lightning_fed.checks import check_names, given
from lightning_fed.curvature import Loss
from lightning_fed.layer_trace import LayerTrace


class ClassifierMonitor(LossMonitor):
    """A monitor of the loss that looks at its classifier, in evaluation mode.

    Args:
        head: its dotted name; None: see :func:`pulled_by`. The others are those of ``LossMonitor``.
    """

    def __init__(
        self,
        head: str | None,
        every_n_epochs: int,
        num_batches: int,
        batch_size: int | None,
        data: Literal["train", "val"],
        loss: Callable[[LightningModule, Any], Tensor] | None,
        prefix: str,
    ) -> None:
        super().__init__(every_n_epochs, num_batches, batch_size, data, "eval", loss, prefix)
        check_names(**given(head=head))
        self.head = head

    def on_fit_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        super().on_fit_start(trainer, pl_module)
        if self.head is not None:
            layer_named(pl_module, self.head, "head")


class Pulled(NamedTuple):
    """A classifier in one evaluation of a loss.

    Attributes:
        layer: the classifier.
        features: its input, ``[..., d]``.
        logits: its output, ``[..., C]``.
        pull: the loss's gradient with respect to the logits.
        gradients: with respect to each parameter that was asked for.
    """

    layer: nn.Module
    features: Tensor
    logits: Tensor
    pull: Tensor
    gradients: list[Tensor]


def pulled_by(loss: Loss, module: nn.Module, head: str | None, parameters: Sequence[Tensor] = ()) -> Pulled:
    """Evaluate a loss and its gradient, and look at the classifier meanwhile.

    Args:
        loss: of the module.
        module: whose classifier.
        head: its dotted name; None: the output layer, or of several equal ones the last that runs.
        parameters: to differentiate the loss with respect to, beside the logits.

    Raises:
        ValueError: if there is no such layer, or the loss does not depend on it.
    """
    seen: dict[str, tuple[nn.Module, Tensor, Tensor]] = {}

    def keep(name: str, layer: nn.Module, inputs: tuple[Tensor, ...], output: Tensor) -> None:
        if inputs and isinstance(output, Tensor) and output.requires_grad:  # not a teacher's
            seen.pop(name, None)
            seen[name] = layer, inputs[0].detach(), output

    with LayerTrace(module).recording() as trace, ExitStack() as hooks:
        layers = trace.layers if head is None else {head: layer_named(module, head, "head")}
        for name, layer in layers.items():
            hooks.enter_context(layer.register_forward_hook(partial(keep, name)))
        value = loss()
    heads = trace.heads(value) if head is None else [head]
    for name in ([name for name in seen if name in heads] or [*seen])[-1:]:
        layer, features, logits = seen[name]
        pull, *gradients = torch.autograd.grad(value, [logits, *parameters], allow_unused=True)
        if pull is not None:
            zeros = (torch.zeros_like(parameter) for parameter in parameters)
            filled = [zero if gradient is None else gradient for gradient, zero in zip(gradients, zeros)]
            return Pulled(layer, features, logits.detach(), pull, filled)
    raise ValueError(
        f"the loss of {type(module).__name__} does not depend on {head or 'a last layer with a weight matrix'}: name "
        "the layer that yields its logits in head=."
    )
