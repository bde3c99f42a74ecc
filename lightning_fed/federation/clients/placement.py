"""Which device holds each piece of a federation's state.

================================================================= =================================================
state                                                             device
================================================================= =================================================
the module, the global model, loss scales, per-client attributes  ``compute``
rows, optimizer state, accumulated gradients, algorithm state     ``storage``; ``compute`` during a local step
tensors read from a checkpoint                                    the host, until the owner of the state loads them
================================================================= =================================================
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from lightning_fed.federation.clients.values import HOST, entries_of, is_container, is_data_object, rebuilt
from lightning_fed.module_state.generators import generator_on
from lightning_fed.module_state.tensor_subclasses import is_variable, variable


@dataclass
class Placement:
    """The two devices of a rank.

    Attributes:
        compute: the module's device, where local steps run.
        in_host_memory: idle clients are kept in host memory (``rows_device="cpu"``).
    """

    compute: torch.device
    in_host_memory: bool = False

    @property
    def storage(self) -> torch.device:
        """Where idle clients are kept and where models are aggregated."""
        return HOST if self.in_host_memory else self.compute

    @property
    def offloads(self) -> bool:
        """Whether state must be copied between the two devices."""
        return self.storage != self.compute


def has_parts(value: Any) -> bool:
    return is_container(value) or is_data_object(value)


def moved(value: Any, device: torch.device) -> Any:
    """``value`` with every tensor and torch generator in it on ``device``."""
    if is_variable(value) and value.device != device:
        return variable(value.to(device), moved(value.grad, device))
    if isinstance(value, Tensor):
        return value if value.device == device else value.to(device)  # a subclass may override `to`
    if isinstance(value, torch.Generator):
        return generator_on(value, device)
    if not has_parts(value):
        return value
    return rebuilt(value, {key: moved(inner, device) for key, inner in entries_of(value).items()})


def host_mask(value: Any) -> Any:
    """Nested lists shaped like ``value``: True for each tensor or generator on the host."""
    if isinstance(value, (Tensor, torch.Generator)):
        return value.device == HOST
    return [host_mask(inner) for inner in entries_of(value).values()] if has_parts(value) else []


def placed(value: Any, on_host: Any, device: torch.device) -> Any:
    """``value`` on ``device``, except for the parts that the :func:`host_mask` ``on_host`` marks."""
    if has_parts(value) and isinstance(on_host, list) and len(on_host) == len(parts := entries_of(value)):
        return rebuilt(value, {key: placed(parts[key], mask, device) for key, mask in zip(parts, on_host)})
    return moved(value, HOST if on_host is True else device)


def is_device_error(error: BaseException) -> bool:
    """Whether the accelerator failed or ran out of memory."""
    is_cuda_error = isinstance(error, RuntimeError) and str(error).startswith(("CUDA error", "CUDA driver error"))
    return is_cuda_error or isinstance(error, torch.cuda.OutOfMemoryError)
