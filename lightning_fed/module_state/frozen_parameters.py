"""Chooses the frozen parameters that are worth a copy, with which a step's change to them can be undone."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable

from torch import Tensor, nn

MAX_FROZEN_RATIO = 4  # to the trained size; this covers a teacher, but not the base model of an adapter


def copied_frozen(module: nn.Module, trained: Iterable[Tensor], size: int) -> set[Tensor]:
    """All if they are few beside the trained ``size``.

    Else those of submodules shaped like a trained one, scalars, small ones that belong to no layer, and those of the
    module's small children, if these are few together.
    """
    frozen = set[Tensor](module.parameters()).difference(trained)
    if sum(map(Tensor.numel, frozen)) <= MAX_FROZEN_RATIO * size:
        return frozen
    students, teachers = Counter[object](), defaultdict[object, list[nn.Module]](list)
    for part in module.modules():
        own = [*part.parameters()]
        shapes = tuple(weight.shape for weight in own)
        students[shapes] += frozen.isdisjoint(own)
        teachers[shapes] += [part] * (not frozen.isdisjoint(own))  # a strategy may train all biases, a teacher's too
    few = (parts for shapes, parts in teachers.items() if len(parts) <= MAX_FROZEN_RATIO * students[shapes])
    holders = [module, *(part for part in module.children() if isinstance(part, (nn.ParameterDict, nn.ParameterList)))]
    loose = {weight for part in holders for weight in part.parameters(recurse=False) if weight.numel() <= size}
    small = {weight for weight in frozen if weight.numel() == 1 or weight in loose}
    children = (frozen.intersection(child.parameters()) for child in module.children())
    of_children = {weight for own in children if sum(map(Tensor.numel, own)) <= size for weight in own}
    small |= of_children if sum(map(Tensor.numel, of_children)) <= MAX_FROZEN_RATIO * size else set()
    return small | frozen.intersection(weight for parts in few for part in parts for weight in part.parameters())
