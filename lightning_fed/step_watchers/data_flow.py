"""Follows tensors through torch's operations, to see whether they reach a loss."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves


class DataFlow(TorchFunctionMode):
    """A context that watches what is computed from the values given to :meth:`follow`. It changes no result.

    Attributes:
        reaches_loss: one of them has entered a differentiable operation, or decided a branch.
        later_numbers: the floats that differentiable operations got after one of them became a Python number.
    """

    def __init__(self) -> None:
        super().__init__()
        self._derived: dict[int, Tensor | float] = {}
        self.clear_findings()

    def clear_findings(self) -> None:
        """Reset the attributes, but go on following the same values."""
        self.reaches_loss = self._has_left_torch = False
        self.later_numbers: list[float] = []

    def follow(self, value: Any) -> None:
        """Add the tensors and floats in a value."""
        self._derived.update((id(leaf), leaf) for leaf in tree_leaves(value) if isinstance(leaf, Tensor | float))

    def __torch_function__(self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        if not self._derived:
            return result
        inputs, outputs = tree_leaves((args, kwargs)), tree_leaves(result)
        is_differentiable = any(isinstance(each, Tensor) and each.requires_grad for each in outputs)
        if any(id(each) in self._derived for each in inputs):
            self.reaches_loss |= is_differentiable or func is Tensor.__bool__
            self._has_left_torch |= any(isinstance(each, float) for each in outputs)
            self.follow(result)
        elif is_differentiable and self._has_left_torch:
            self.later_numbers += [each for each in inputs if isinstance(each, float)]
        return result
