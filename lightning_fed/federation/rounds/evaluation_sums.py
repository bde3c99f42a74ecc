"""Notices evaluation steps of clients' models that add up values which the epoch's hook then miscounts."""

from __future__ import annotations

from collections.abc import Callable
from math import prod
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torchmetrics import Metric

from lightning_fed._lightning import LightningModule, is_overridden, rank_zero_warn
from lightning_fed.federation.clients.values import copied, equal
from lightning_fed.module_state.shared_values import is_users
from lightning_fed.step_watchers.hook_results import attribute_numbers

MAX_ENTRIES = 2**16  # of a compared buffer
FIX = "Use self.log in the step, or a torchmetrics object."


def watching_sums(module: LightningModule, evaluate: str, step: Callable[[], Any]) -> Any:
    """Run one client's step."""
    if not is_overridden(f"on_{'test' if module.trainer.testing else 'validation'}_epoch_end", module):
        return step()
    numbers = attribute_numbers(module) | zero_arrays(module) if evaluate == "clients" else {}
    buffers = copied(buffers_of(module, evaluate))
    output = step()
    if name := first_changed(buffers, buffers_of(module, evaluate)):
        rank_zero_warn(
            f"With evaluate={evaluate!r}, the steps of clients' models change the buffer {name!r}. If it is a sum for "
            f"the epoch's hook, it lacks their samples or counts them several times. {FIX}"
        )
    if numbers and (name := first_changed(numbers, attribute_numbers(module) | zero_arrays(module))):
        rank_zero_warn(
            f"With evaluate='clients', the steps of all clients' models change {name!r}. If it is a sum for the "
            f"epoch's hook, it counts each sample once per client, which only a ratio of such sums cancels. {FIX}"
        )
    return output


def zero_arrays(module: LightningModule) -> dict[str, float]:
    """The module's small arrays that hold only zeros, as a sum does at first."""
    arrays = {key: each for key, each in vars(module).items() if is_numeric_array(each)}
    return {key: 0.0 for key, each in arrays.items() if 0 < prod(each.shape) <= MAX_ENTRIES and not each.any()}


def buffers_of(module: LightningModule, evaluate: str) -> dict[str, Tensor]:
    """Those of the user's layers. Personal models share the non-persistent ones, and see each sample once."""
    return {
        name: buffer
        for path, layer in module.named_modules()
        if is_users(type(layer).__module__) and not isinstance(layer, Metric)
        for name, buffer in layer.named_buffers(path, recurse=False)
        if is_numeric_array(buffer) and buffer.numel() <= MAX_ENTRIES
        if evaluate != "personal" or name.rpartition(".")[2] not in layer._non_persistent_buffers_set
    }


def is_numeric_array(value: Any) -> bool:
    if type(value) is Tensor:
        return value.layout == torch.strided and not (value.is_meta or value.is_nested or value.is_quantized)
    return isinstance(value, np.ndarray) and value.dtype.kind in "iuf"


def first_changed(before: dict[str, Any], after: dict[str, Any]) -> str | None:
    return next((name for name, old in before.items() if not equal(old, after.get(name))), None)
