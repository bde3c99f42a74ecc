"""Reads and copies tensor subclasses without calling their overrides; copies keep attributes such as labels."""

from __future__ import annotations

from typing import Any

from torch import Tensor, nn


def plain_view(tensor: Tensor) -> Tensor:
    """The same memory as an ordinary tensor. A wrapper subclass has no memory of its own, and is returned as it is."""
    kind: Any = type(tensor)
    is_wrapper = kind.__torch_dispatch__ is not Tensor.__torch_dispatch__
    return tensor if kind is Tensor or is_wrapper else tensor.as_subclass(Tensor)


def detach(tensor: Tensor) -> Tensor:
    """Like ``tensor.detach()``."""
    return _with_attributes(Tensor.detach(tensor), tensor)


def clone(tensor: Tensor) -> Tensor:
    """Like ``tensor.clone()``."""
    return _with_attributes(Tensor.clone(tensor), tensor)


def _with_attributes(result: Tensor, original: Tensor) -> Tensor:
    if type(original) not in (Tensor, nn.Parameter):
        vars(result).update(vars(original) | vars(result))  # a wrapper subclass has set its inner tensors
    return result
