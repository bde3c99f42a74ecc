"""Keeps autocast from undoing the memory savings of FSDP2.

Autocast converts each gathered weight, autograd saves the copy, and FSDP frees only its own tensor, so the whole model
would stay on every rank. FSDP's ``MixedPrecisionPolicy`` avoids the copies, but it also rounds the weights that
autocast leaves alone, and breaks BatchNorm and any code that runs outside of autocast.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

# The functions whose weights autocast converts.
PRODUCTS = {F.linear, F.multi_head_attention_forward, torch.einsum, Tensor.__matmul__}
PRODUCTS |= {getattr(torch, f"conv{kind}{dims}d") for kind in ("", "_transpose") for dims in (1, 2, 3)}
PRODUCTS |= {getattr(owner, name) for owner in (torch, Tensor) for name in ("matmul", "mm", "bmm", "addmm", "baddbmm")}


class FreeAutocastCopies(TorchFunctionMode):
    """Inside, the converted copy of a weight is freed after its operation, and made again for the backward pass.

    The numbers are autocast's. The weight must then have the same values, as it has when FSDP has gathered it again.
    """

    def __torch_function__(self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        # Activation checkpointing repeats forward passes during the backward pass, and uses their copies at once.
        if torch.compiler.is_compiling() or func not in PRODUCTS or torch._C._current_graph_task_id() != -1:
            return func(*args, **kwargs)
        pairs: list[tuple[Tensor, Tensor]] = []

        def converted(value: Any) -> Any:
            if not is_converted_weight(value):
                return value
            pairs.append((value, value.to(torch.get_autocast_dtype(value.device.type))))
            return pairs[-1][1]

        output = func(*map(converted, args), **{name: converted(value) for name, value in kwargs.items()})
        results = [
            base_of(each) for each in (output if isinstance(output, tuple) else [output]) if torch.is_tensor(each)
        ]
        for weight, copy in pairs:
            if not any(result is copy for result in results):  # einsum may return a view
                free_until_backward(copy, weight.detach(), results)
        return output


def base_of(tensor: Tensor) -> Tensor:
    return tensor if tensor._base is None else tensor._base


def is_converted_weight(value: Any) -> bool:
    """Whether a value is a parameter with several dimensions, or a view of one, that autocast would convert."""
    if not isinstance(value, Tensor) or type(base := base_of(value)) is not nn.Parameter or base.dim() < 2:
        return False
    device = value.device.type
    is_eligible = value.is_floating_point() and value.layout == torch.strided and not value.is_meta
    return (
        is_eligible
        and torch.is_autocast_enabled(device)
        and value.dtype not in (torch.float64, torch.get_autocast_dtype(device))
    )


def free_until_backward(copy: Tensor, weight: Tensor, results: list[Tensor]) -> None:
    """Free a copy's memory, and fill it again before the gradient of any of the results is propagated."""
    storage, size, dtype, strides = weakref.ref(copy.untyped_storage()), copy.nbytes, copy.dtype, copy.stride()

    @torch.no_grad()
    def refill(_: Any) -> None:
        if (saved := storage()) is not None and not saved.nbytes():
            saved.resize_(size)
            # Through another tensor, so that autograd does not see a change of the one that it has saved.
            weight.new_empty(0, dtype=dtype).set_(saved, 0, weight.shape, strides).copy_(weight)

    for result in results:
        if result.grad_fn is not None:
            result.grad_fn.register_prehook(refill)
    copy.untyped_storage().resize_(0)
