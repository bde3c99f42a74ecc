"""Notices a stream that depends on the module, as in reinforcement learning, while its minibatches are counted."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from lightning_fed._lightning import LightningModule, rank_zero_warn
from lightning_fed.step_watchers.hook_results import attribute_numbers


class WeightReads(TorchFunctionMode):
    """Records whether an operation has computed a tensor from a trainable parameter."""

    def __init__(self, module: LightningModule) -> None:
        super().__init__()
        self._ids, self.was_read = {id(each) for each in module.parameters() if each.requires_grad}, False

    def __torch_function__(self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        if not torch.compiler.is_compiling() and isinstance(result, (Tensor, float)):
            self.was_read |= not self._ids.isdisjoint(map(id, args))
        return result


def count_watched(module: LightningModule, count: Callable[..., list[int]], *args: Any) -> list[int]:
    before = attribute_numbers(module)
    with WeightReads(module) as reads:
        sizes = count(*args)
    if reads.was_read or repr(before) != repr(attribute_numbers(module)):  # as text, NaN equals itself
        rank_zero_warn(
            "The training stream uses or changes the module, and a pass was read ahead to count its minibatches, so "
            "it does not follow the training steps. Give the dataset a __len__, or set local_steps and an integer "
            "rounds_per_epoch."
        )
    return sizes
