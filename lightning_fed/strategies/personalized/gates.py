"""pFedGate's gating layer, and the blocks of parameters that it scales and selects.

Shapes: B = samples of a minibatch, F = input features of the gate, L = blocks.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.functional import adaptive_avg_pool1d, layer_norm
from torch.utils._pytree import tree_leaves

from lightning_fed.checks import check_counts, check_numbers
from lightning_fed.class_labels import is_one_per_sample
from lightning_fed.compression import Layer

INITIAL_LOGIT = 2.0  # a gate of 0.88, which leaves the scale of the initial weights almost unchanged


class Gate(nn.Module):
    """Maps each sample's standardized input to one value in (0, 1) per block; at first the same for all."""

    def __init__(self, features: int, blocks: int, gradient_scale: float) -> None:
        super().__init__()
        self.gradient_scale = gradient_scale
        self.weight = nn.Parameter(torch.zeros(features, blocks))
        self.bias = nn.Parameter(torch.full((blocks,), INITIAL_LOGIT))

    def forward(self, batch: Any) -> Tensor:
        """``[B, L]`` from the first input of a minibatch, which is flattened and average-pooled to F values."""
        tensors = [each for each in tree_leaves(batch) if isinstance(each, Tensor) and each.dim()]
        # Labels or indices may come first.
        inputs = min(tensors, key=lambda each: is_one_per_sample(each) and not each.is_floating_point(), default=None)
        if inputs is None:
            raise ValueError(
                f"pFedGate's gate reads the first tensor of a minibatch, but found none in a {type(batch).__name__}. "
                "Return a tuple, list or dict of tensors from the loader."
            )
        features = len(self.weight)
        with torch.autocast(inputs.device.type, enabled=False):
            pooled = adaptive_avg_pool1d(inputs.reshape(len(inputs), 1, -1).to(self.weight.dtype), features)[:, 0]
            logits = layer_norm(pooled, (features,)) / features**0.5 @ self.weight + self.bias
        return torch.sigmoid(logits.detach() + self.gradient_scale * (logits - logits.detach()))


class Blocks:
    """Cuts each trainable tensor into at most ``splits`` contiguous blocks, and selects some within a budget.

    Attributes:
        sizes: of the L blocks.
    """

    def __init__(self, splits: int, density: float) -> None:
        check_numbers("(0, 1]", density=density)
        check_counts(splits=splits)
        if density < 1 / splits:
            raise ValueError(f"{density=} is less than the first blocks take with {splits=}. Raise one of them.")
        self.splits, self.density = splits, density
        self._floor = min(max(1 / splits, 0.1), density)  # of the scores, and the budget's part for the first blocks

    def cut(self, module: nn.Module) -> None:
        """Find the blocks of a module."""
        self.sizes: list[int] = []
        self._places: dict[str, tuple[slice, torch.Size]] = {}
        optional: dict[bool, list[int]] = {True: [], False: []}  # of linear layers, and of the others
        for name, parameter in module.named_parameters():
            if parameter.requires_grad:
                first, total = len(self.sizes), parameter.numel()
                size = math.ceil(total / self.splits) or 1
                self.sizes += [min(size, total - start) for start in range(0, total or 1, size)]
                self._places[name] = slice(first, len(self.sizes)), parameter.shape
                path, _, key = name.rpartition(".")
                layer = module.get_submodule(path)
                if not is_direction(layer, key):
                    optional[isinstance(layer, nn.Linear)] += range(first + 1, len(self.sizes))
        self._groups = [group for group in optional.values() if group and self.density < 1]

    def kept(self, gate: Tensor) -> Tensor:
        """1 for the blocks that a gate ``[L]`` selects, and 0 for the others."""
        return select(gate.detach().clamp(min=self._floor), self.sizes, self._groups, self.density - self._floor)

    def mask(self, gate: Tensor, layers: Sequence[Layer]) -> Tensor:
        """The same for each element of these parameters, as one bool vector. Those unfrozen later are all kept."""
        kept, whole = self._spread(self.kept(gate) > 0), gate.new_ones((), dtype=torch.bool)
        return torch.cat([kept.get(layer.name, whole.expand(layer.size)).flatten() for layer in layers])

    def _spread(self, values: Tensor) -> dict[str, Tensor]:
        """By name, tensors like the parameters in which each element has its block's entry of ``values [L]``."""
        return {
            name: values[place].repeat_interleave(self.sizes[place.start])[: shape.numel()].view(shape)
            for name, (place, shape) in self._places.items()
        }

    def gated(self, parameters: Mapping[str, Tensor], gate: Tensor) -> dict[str, Tensor]:
        """The sparse, scaled model. The selection has a straight-through gradient."""
        factors = self._spread(gate * (self.kept(gate) + (gate - gate.detach())))
        return {name: factor * parameters[name] for name, factor in factors.items()}

    def fold(self, parameters: Mapping[str, Tensor], gate: Tensor) -> None:
        """Replace the parameters with that model, in place."""
        for name, weight in self.gated(parameters, gate).items():
            parameters[name].copy_(weight)


def is_direction(layer: nn.Module, key: str) -> bool:
    """Whether weight normalization divides this parameter by its norm, so that dropping a row would give NaN."""
    return key == "original1" or (key.endswith("_v") and hasattr(layer, f"{key[:-1]}g"))


def select(scores: Tensor, sizes: Sequence[int], groups: Sequence[Sequence[int]], share: float) -> Tensor:
    """A 0/1 mask ``[L]`` from one greedy knapsack per group, whose capacity is a share of the group's size.

    Blocks enter in the order of their scores, rounded to tenths, and the smaller first among equals. One that does not
    fit is skipped. Blocks outside all groups are always kept.
    """
    kept = torch.ones_like(scores)
    for group in groups:
        members = sorted(group, key=sizes.__getitem__)
        index, costs = torch.tensor([members, [sizes[block] for block in members]], device=scores.device)
        order = (10 * scores[index]).round().argsort(descending=True, stable=True)
        room: Tensor | int = round(share * sum(sizes[block] for block in group))
        fits = []
        for cost in costs[order].unbind():
            fits.append(cost <= room)
            room = room - cost * fits[-1]
        kept = kept.scatter(0, index[order], torch.stack(fits).to(kept.dtype))
    return kept
