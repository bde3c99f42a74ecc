"""Finds the minibatches of a joint step that can be stacked, and stacks them with the clients as first dimension."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_flatten, tree_map

from lightning_fed.federation.plan.joint_batch import JointBatch
from lightning_fed.federation.steps.vectorizable import CannotVectorize


def stackable_parts(joint: JointBatch) -> list[list[int]]:
    """The numbers of the parts, grouped by the shapes of their minibatches and by whether the optimizer steps."""
    groups: dict[Any, list[int]] = {}
    for number, part in enumerate(joint.parts):
        shapes = None if joint.stacked is not None else shapes_of(part.batch)
        groups.setdefault((part.steps_optimizer, shapes), []).append(number)
    return list(groups.values())


def shapes_of(batch: Any) -> Any:
    leaves, structure = tree_flatten(batch)
    return structure, tuple((leaf.shape, leaf.dtype) if isinstance(leaf, Tensor) else None for leaf in leaves)


def stacked_batch(joint: JointBatch, numbers: Sequence[int]) -> Any:
    """One batch for some parts of a joint step."""
    if joint.stacked is None:
        return tree_map(stack_leaves, *(joint.parts[number].batch for number in numbers))
    first, last = numbers[0], numbers[-1]
    chosen = slice(first, last + 1) if last - first == len(numbers) - 1 else list(numbers)
    return [tensor[chosen] for tensor in joint.stacked]


def stack_leaves(*values: Any) -> Any:
    """Stack tensors. Any other value must be the same for all clients."""
    if isinstance(values[0], Tensor):
        return torch.stack(values)
    with suppress(RuntimeError, ValueError):  # arrays, and objects that hold tensors, cannot be compared
        if all(type(value) is type(values[0]) and bool(value == values[0]) for value in values):
            return values[0]
    raise CannotVectorize(
        f"the minibatches hold {type(values[0]).__name__} objects, which differ between clients and are not tensors"
    )
