"""Steps copies of the user's optimizer on random tensors, to find out what its update depends on."""

from __future__ import annotations

import copy
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Iterator, Sequence
from operator import attrgetter
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from lightning_fed.module_state.shared_values import parameters_of


def is_of_torch(optimizer: Optimizer) -> bool:
    """Others may treat a parameter by its attributes, or differently in later steps, which no trial would show."""
    return type(optimizer).__module__.startswith("torch.optim.")


def copy_for(optimizer: Optimizer, groups: Sequence[Sequence[Tensor]], outer: Sequence[Optimizer] = ()) -> Optimizer:
    """An optimizer with the same settings and no hooks or state, for other parameters, with a learning rate of 0.1.

    The copies of optimizers inside it have no parameters. ``outer`` are its own wrappers.
    """

    def copied(value: Any) -> Any:
        if isinstance(value, Optimizer) and hasattr(value, "param_groups") and value not in outer:
            return copy_for(value, [()] * len(value.param_groups), [*outer, optimizer])
        if type(value) is dict:
            return {key: copied(each) if isinstance(each, Optimizer) else each for key, each in value.items()}
        if type(value) in (list, tuple):
            return type(value)(copied(each) if isinstance(each, Optimizer) else each for each in value)
        return copy.copy(value)

    another = object.__new__(type(optimizer))
    left_out = ("step", "state", "param_groups")
    another.__dict__ = {key: copied(value) for key, value in optimizer.__dict__.items() if key not in left_out}
    another.__dict__.update(_optimizer_step_pre_hooks=OrderedDict(), _optimizer_step_post_hooks=OrderedDict())
    another.state = defaultdict(dict)
    another.param_groups = [
        {**copy.deepcopy({**group, "params": None}), "params": [*parameters], "lr": 0.1}  # a schedule may begin with 0
        for group, parameters in zip(optimizer.param_groups, groups)
    ]
    return another


def trial(
    optimizer: Optimizer,
    templates: Sequence[Sequence[Tensor]],
    split: Callable[[Tensor], Sequence[Tensor]] = lambda tensor: [tensor],
    step_of: Callable[[Optimizer], Callable[[], Any]] = attrgetter("step"),
    steps: int = 3,
) -> Optimizer:
    """A copy of the optimizer after some steps from random weights along random gradients, the same in every call.

    Args:
        templates: for each parameter group, tensors with the shape, dtype and device of the random ones.
        split: turns a random tensor into parameters or their gradients.
        step_of: returns the function that steps the copy.
    """
    generator = torch.Generator().manual_seed(0)

    def draw(group: Sequence[Tensor]) -> Iterator[Tensor]:
        for template in group:
            yield from split(torch.randn(template.shape, generator=generator, device="cpu").to(template))

    another = copy_for(optimizer, [[*map(nn.Parameter, draw(group))] for group in templates])
    step = step_of(another)
    for _ in range(steps):
        for parameter, gradient in zip(parameters_of(another), [each for group in templates for each in draw(group)]):
            parameter.grad = gradient.clone()
        step()
    return another


def are_close(weights: Tensor, others: Tensor) -> bool:
    return torch.allclose(weights, others, rtol=1e-3, atol=1e-4)
