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


def is_variable(value: Any) -> bool:
    """Whether autograd accumulates a gradient in it, although it is no parameter: a perturbation, for example."""
    if not isinstance(value, Tensor) or not value.requires_grad or isinstance(value, nn.Parameter):
        return False
    return not getattr(value._base, "requires_grad", False) and value.is_leaf  # which raises for an outdated view


def variable(values: Tensor, gradient: Tensor | None = None) -> Tensor:
    """Such a tensor, in the memory of another."""
    made = detach(values).requires_grad_()
    made.grad = gradient
    return made


def is_sharded(value: Any) -> bool:
    """Whether it is a DTensor; without importing that class, which takes a second."""
    return isinstance(value, Tensor) and type(value) is not Tensor and hasattr(value, "to_local")


def local_part(tensor: Any) -> Tensor:
    """The memory that this rank has of a tensor, outside of autograd if it is a DTensor."""
    return tensor._local_tensor if is_sharded(tensor) else tensor


def whole_of(value: Any) -> Any:
    """An ordinary tensor of a DTensor, by a collective call; anything else as it is."""
    return value.full_tensor() if is_sharded(value) else value


def _with_attributes(result: Tensor, original: Tensor) -> Tensor:
    if type(original) not in (Tensor, nn.Parameter):
        vars(result).update(vars(original) | vars(result))  # a wrapper subclass has set its inner tensors
    return result
