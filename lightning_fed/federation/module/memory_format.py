"""Keeps a ``channels_last`` module computing in that format, although its weights are contiguous views of a row."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch import Tensor, nn

FORMATS = {4: torch.channels_last, 5: torch.channels_last_3d}


@contextmanager
def kept_memory_format(module: nn.Module, *, converts_inputs: bool = True) -> Iterator[None]:
    """Inside, convolutions with channels-last weights convert their input, as torch does for such weights.

    Afterwards the weights have their format again.
    """
    with ExitStack() as stack:
        for layer in module.modules():
            weight = layer._parameters.get("weight") if isinstance(layer, nn.modules.conv._ConvNd) else None
            if weight is not None and type(weight) is nn.Parameter and is_channels_last(weight):
                if converts_inputs:
                    stack.callback(layer.register_forward_pre_hook(convert_input).remove)
                stack.callback(convert_weight, weight)
        yield


def is_channels_last(weight: Tensor) -> bool:
    """Also with one input channel or a 1 x 1 kernel, where only the strides tell."""
    return weight.dim() in FORMATS and weight.stride(1) == 1 and weight.stride(-2) > 1


def convert_input(layer: nn.Module, inputs: tuple[Any, ...]) -> tuple[Any, ...]:
    """A forward pre-hook. It permutes, because vmap does not support ``contiguous(memory_format=...)``."""
    if not inputs or not isinstance(inputs[0], Tensor) or inputs[0].dim() != layer.weight.dim():  # type: ignore[operator]
        return inputs
    channels_last = inputs[0].movedim(1, -1)
    return channels_last.contiguous().view(-1).view(channels_last.shape).movedim(-1, 1), *inputs[1:]


def convert_weight(weight: Tensor) -> None:
    if weight.dim() in FORMATS:
        weight.data = weight.data.to(memory_format=FORMATS[weight.dim()])
