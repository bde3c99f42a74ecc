"""Checks that a monitor, which calls ``forward`` directly, can read a batch as the module's steps do."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from copy import deepcopy
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from lightning_fed._lightning import LightningModule, rank_zero_warn
from lightning_fed.federation.module.dry_run import call_step, dry_run
from lightning_fed.federation.steps.hooks_in_use import is_in_use
from lightning_fed.layer_trace import LayerTrace
from lightning_fed.module_state.generators import host_random_state
from lightning_fed.module_state.unfinished_steps import UnfinishedSteps
from lightning_fed.second_pass import HeadReached, isolated, restored_modes, restored_requires_grad, training_loss


def warn_unless_runnable(module: LightningModule, batches: Iterable[Any], split_batch: Callable[[Any], Any]) -> None:
    """Try one batch before the fit's first step. The first measurement may be hours away, or never come."""
    if any(map(is_lazy, (*module.parameters(), *module.buffers()))):
        return
    with isolated(module, attributes=False), restored_modes(module):
        try:
            with dry_run(module, next(iter(batches))) as batch, torch.no_grad():
                module.eval()
                module(split_batch(batch)[0])
        except Exception as error:
            rank_zero_warn(
                f"A monitor cannot pass a batch to forward, so its first measurement may fail ({error!r:.200}). Pass "
                "split_batch=, a function from a batch to forward's only argument and the labels."
            )


def warn_of_prepared_inputs(module: LightningModule, layer: nn.Module, batch: Any, inputs: Any) -> None:
    """Compare a layer's output in ``forward(inputs)`` with that in a step on the batch."""
    name = "validation_step" if is_in_use("validation_step", module) else "training_step"
    of_step = output_in(module, layer, lambda: call_step(getattr(module, name), deepcopy(batch)))
    direct = output_in(module, layer, lambda: module(deepcopy(inputs)))
    if of_step is None or direct is None or of_step.shape != direct.shape:
        return
    if (of_step - direct).norm() > 0.01 * direct.norm():
        rank_zero_warn(
            f"A monitor passes a batch's first element to forward, which gives other features than {name} does. If "
            "the step prepares the inputs, do the same in the monitor's split_batch, or move that into forward."
        )


def warn_of_hidden_head(module: LightningModule, name: str, forward: LayerTrace, batch: Any) -> None:
    """``forward`` may end at an embedding, to which the step applies the classifier, as in face recognition."""
    unused = (layer for path, layer in forward.layers.items() if path not in forward.shapes)
    sizes = {size for layer in unused for each in layer.parameters() if each.requires_grad for size in each.shape}
    if not module.automatic_optimization or forward.shapes[name][-1] not in sizes:
        return
    heads: list[str] = []
    with isolated(module), torch.enable_grad(), suppress(Exception):
        with LayerTrace(module).recording() as trace:
            loss = training_loss(module, batch)
        heads = trace.heads(loss)
    if heads and name not in heads:
        rank_zero_warn(
            f"A monitor takes {name!r} as the classifier, since forward ends there, but the loss comes from "
            f"{heads[0]!r}. Its measures are then those of a hidden layer. Let forward return the logits."
        )


def output_in(module: LightningModule, layer: nn.Module, run: Callable[[], Any]) -> Tensor | None:
    """Run code as far as the layer; None if that fails, or draws random numbers as augmentation does."""
    outputs, state = [], host_random_state()

    def stop(layer: nn.Module, args: Any, output: Any) -> None:
        if torch.is_tensor(output) and state == host_random_state():
            outputs.append(output.float())
        raise HeadReached

    with (
        isolated(module),
        restored_requires_grad(module),
        UnfinishedSteps().cleaned_up(module),
        layer.register_forward_hook(stop, prepend=True),
        suppress(Exception, HeadReached),
    ):
        run()
    return outputs[0] if outputs else None
