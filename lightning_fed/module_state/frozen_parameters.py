"""Chooses the frozen parameters that are worth a copy, with which a step's change to them can be undone."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable

from torch import Tensor, nn

MAX_FROZEN_RATIO = 4  # to the trained size; this covers a teacher, but not the base model of an adapter


def copied_frozen(module: nn.Module, trained: Iterable[Tensor], size: int) -> set[Tensor]:
    """All if few beside the trained ``size``; else those of submodules shaped like a trained one, and scalars."""
    frozen = set[Tensor](module.parameters()).difference(trained)
    if sum(map(Tensor.numel, frozen)) <= MAX_FROZEN_RATIO * size:
        return frozen
    students, teachers = Counter[object](), defaultdict[object, list[nn.Module]](list)
    for part in module.modules():
        own = [*part.parameters()]
        shapes = tuple(weight.shape for weight in own)
        students[shapes] += frozen.isdisjoint(own)
        teachers[shapes] += [part] * frozen.issuperset(own)
    few = (parts for shapes, parts in teachers.items() if len(parts) <= MAX_FROZEN_RATIO * students[shapes])
    scalars = {weight for weight in frozen if weight.numel() == 1}  # such as a multiplier or a count
    return scalars | {weight for parts in few for part in parts for weight in part.parameters()}
