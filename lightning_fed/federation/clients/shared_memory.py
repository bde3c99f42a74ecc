"""Parameters and buffers that share memory without being the same tensor."""

from __future__ import annotations

from itertools import pairwise

import torch
from torch import nn

from lightning_fed.module_state.tensor_subclasses import is_sharded


def check_apart(module: nn.Module) -> None:
    """Refuse tensors that share memory without being one tensor: rows would part them.

    Raises:
        ValueError: naming both.
    """
    every = [*module.named_parameters(), *module.named_buffers()]
    named = [
        (name, t) for name, t in every if t.layout == torch.strided and t.numel() and not (t.is_meta or is_sharded(t))
    ]
    places = sorted((t.data_ptr(), t.data_ptr() + t.numel() * t.element_size(), name) for name, t in named)
    for (_, stop, one), (start, _, other) in pairwise(places):
        if start < stop:
            raise ValueError(
                f"{one!r} and {other!r} of {type(module).__name__} share memory (`b.weight.data = a.weight.data`) but "
                "are separate tensors, so flattening would untie them. Tie them with `b.weight = a.weight`."
            )
