"""Notices a backward pass that needs the autograd graph of an earlier step, which a client does not keep."""

from __future__ import annotations

import warnings
from collections.abc import Hashable
from functools import cache
from typing import Any

import torch
from torch import Tensor

from lightning_fed.layer_trace import upstream
from lightning_fed.module_state.snapshot import untracked
from lightning_fed.module_state.tensor_subclasses import detach


def without_graph(tensor: Tensor, name: str) -> Tensor:
    """Detach a step's result. If its graph could still be backpropagated, trying that gets a warning."""
    result: Tensor
    if type(tensor) is Tensor and is_intact(tensor):
        with torch.inference_mode(False), torch.enable_grad():
            result = Cut.apply(untracked(tensor), torch.zeros((), requires_grad=True), name)
    else:
        result = detach(tensor)
    if tensor.retains_grad and tensor.grad is not None:
        result.grad = tensor.grad.detach()
        if result.requires_grad:
            result.retain_grad()  # so that the next call finds it
    return result


class Cut(torch.autograd.Function):
    """Takes the place of a tensor's graph."""

    @staticmethod
    def forward(context: Any, values: Tensor, anchor: Tensor, name: str) -> Tensor:
        context.mark_dirty(values)  # so that the result is no view, and can be changed in place
        context.attribute = name
        return values

    @staticmethod
    def backward(context: Any, *gradients: Any) -> tuple[None, None, None]:
        warnings.warn(
            f"A backward pass has reached {context.attribute!r}, which an earlier step computed. Clients do not keep "
            "autograd graphs between steps, so that step adds nothing to the gradient. Backpropagate within one "
            "training_step, as by splitting a long minibatch there, or use accumulate_grad_batches.",
            stacklevel=1,
        )
        return None, None, None


def is_intact(tensor: Tensor) -> bool:
    """Whether no backward pass has freed a part of its graph, and nothing has overwritten what that needs."""
    try:
        if tensor.grad_fn is None:  # which raises for an outdated view
            return False
        for node in upstream([tensor.grad_fn]):
            for raw, name in saved_by(node.__class__):
                saved = getattr(node, raw)
                if not any(each.unpack_hook for each in (saved if isinstance(saved, tuple) else [saved])):
                    getattr(node, name)  # a hook could recompute a checkpointed segment
    except (RuntimeError, AttributeError):
        return False
    return True


@cache
def saved_by(kind: Hashable) -> list[tuple[str, str]]:
    """For each tensor that a node saves, the attributes that give it packed and unpacked."""
    names = {raw: raw.removeprefix("_raw") for raw in dir(kind) if raw.startswith("_raw_saved_")}
    return [(raw, name if hasattr(kind, name) else "saved_tensors") for raw, name in names.items()]
