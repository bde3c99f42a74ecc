"""An extra pass that ends at the head skips the lines with which the step would clean up after its forward pass."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import torch
from torch import Tensor, nn

from lightning_fed._lightning import rank_zero_warn
from lightning_fed.module_state.snapshot import is_writable, restore_tensor, untracked


class UnfinishedSteps:
    """Restores the weights that such passes have perturbed, and warns if their forward hooks add up."""

    def __init__(self) -> None:
        self._writes_weights: bool | None = None  # the first pass tells; copies are too costly without need
        self._with_left_hooks: int | None = None  # how many the module had after the previous pass, if that added some

    @contextmanager
    def cleaned_up(self, module: nn.Module) -> Iterator[None]:
        """Around one pass."""
        if torch._C._are_functorch_transforms_active():  # a vectorized step has no such effects
            yield
            return
        parameters = () if self._writes_weights is False else module.parameters()
        weights = [each for each in parameters if each.requires_grad or type(each) is Tensor]  # or their substitutes
        saved = [(each, untracked(each), untracked(each).clone()) for each in filter(is_writable, weights)]
        hooks = num_hooks(module)
        try:
            yield
        finally:
            if self._writes_weights is None:
                self._writes_weights = not all(torch.equal(weight, values) for weight, _, values in saved)
            for weight, data, values in saved if self._writes_weights else ():
                restore_tensor(weight, data, values, weight.requires_grad)
        if (now := num_hooks(module)) > hooks == self._with_left_hooks:
            rank_zero_warn(
                "The strategy runs training_step only as far as the head to read features, so the forward hooks that "
                "the step registers add up. Remove them in a `finally` clause, or use the handle in a `with` statement."
            )
        self._with_left_hooks = now if now > hooks else None


def num_hooks(module: nn.Module) -> int:
    return sum(len(layer._forward_hooks) + len(layer._forward_pre_hooks) for layer in module.modules())
