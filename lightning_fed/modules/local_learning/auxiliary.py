"""What a block's own loss looks through: a small classifier, alone or behind copies of blocks that follow.

K blocks, numbered k from 0; h features.
"""

from __future__ import annotations

import copy
from collections.abc import Sequence
from typing import Literal

import torch
from torch import Tensor, nn

from lightning_fed.modules.local_learning.blocks import Block, Shape

Kind = Literal["pool", "augmented", "momentum"]


class PooledClassifier(nn.Linear):
    """Logits from the mean over places: of ``[B, C, H, W]`` over H and W, of tokens ``[B, N, D]`` over N."""

    def __init__(self, shape: Shape, num_classes: int) -> None:
        super().__init__(shape[0] if len(shape) == 3 else shape[-1], num_classes)

    def forward(self, h: Tensor) -> Tensor:
        return super().forward(h.flatten(2).mean(2) if h.dim() == 4 else h.mean(1) if h.dim() == 3 else h)


class MomentumAuxiliary(nn.Module):
    """MAN: logits from the sum of what two copies of the next block make of h (Su et al. 2024).

    One copy is trained, the other follows the next block's weights.

    Args:
        k: whose auxiliary network.
        network: of which the blocks are.
        blocks: all.
        num_classes: size of the output.
        momentum: share of the past in the copy that follows, at each optimizer step.
    """

    def __init__(self, k: int, network: nn.Module, blocks: Sequence[Block], num_classes: int, momentum: float) -> None:
        super().__init__()
        following = network.get_submodule(blocks[k + 1].name)
        self.momentum = momentum
        self.fit = adapter(blocks[k].gives, blocks[k + 1].takes)
        self.trained = copy.deepcopy(following)
        self.slow = copy.deepcopy(following).requires_grad_(False)
        self.classifier = PooledClassifier(blocks[k + 1].gives, num_classes)

    def forward(self, h: Tensor) -> Tensor:
        h = self.fit(h)
        return self.classifier(self.trained(h) + self.slow(h))

    @torch.no_grad()
    def follow(self, following: nn.Module, step: int = 0) -> None:
        """Let the slow copy come nearer to the next block; its buffers are its own."""
        for slow, fast in zip(self.slow.parameters(), following.parameters()):
            if slow.dtype in (torch.float16, torch.bfloat16):
                slow.copy_(dithered(slow.float().lerp(fast.float(), 1 - self.momentum), slow.dtype, step))
            else:
                slow.lerp_(fast, 1 - self.momentum)


def dithered(values: Tensor, dtype: torch.dtype, step: int) -> Tensor:
    """Round to ``dtype`` without bias over steps; rounding to the nearest value would drop small updates.

    The thresholds are multiples of the golden ratio: evenly spread, and equal on all ranks and after resuming.
    """
    limits = torch.finfo(dtype)
    spacing = limits.eps * values.abs().clamp(min=max(limits.tiny, 1e-30)).log2().floor().exp2()
    return (values / spacing + step * (1 + 5**0.5) / 2 % 1).floor() * spacing


def auxiliary_networks(
    kind: Kind, network: nn.Module, blocks: Sequence[Block], num_classes: int, depth: int, momentum: float
) -> nn.ModuleList:
    """One for each block but the last, which has the network's own classifier.

    Args:
        kind: ``"pool"``, ``"augmented"`` or ``"momentum"``.
        network: whose blocks.
        blocks: at least two.
        num_classes: size of the output.
        depth: of ``"augmented"``: how many blocks the first one is given.
        momentum: of ``"momentum"``.
    """
    count = len(blocks)
    if kind == "pool":
        return nn.ModuleList(PooledClassifier(block.gives, num_classes) for block in blocks[:-1])
    if kind == "momentum":
        made = [MomentumAuxiliary(k, network, blocks, num_classes, momentum) for k in range(count - 1)]
        return nn.ModuleList(made)
    return nn.ModuleList(
        augmented(network, blocks, k, auxiliary_depth(k, count, depth), num_classes) for k in range(count - 1)
    )


def augmented(network: nn.Module, blocks: Sequence[Block], k: int, depth: int, num_classes: int) -> nn.Sequential:
    """AugLocal: newly initialized copies of some of the blocks that follow k, and a classifier (Ma et al. 2024)."""
    layers: list[nn.Module] = []
    shape = blocks[k].gives
    for number in sampled_blocks(k, len(blocks), depth):
        _, takes, gives = blocks[number]
        layers += [adapter(shape, takes), fresh_copy(network.get_submodule(blocks[number].name))]
        shape = gives
    return nn.Sequential(*layers, PooledClassifier(shape, num_classes))


def auxiliary_depth(k: int, count: int, most: int) -> int:
    """How many blocks AugLocal's network for block k has: from ``most`` down to about half, linearly."""
    passed = 0.5 * k / max(count - 2, 1)
    return max(1, round(most * (1 - passed) + passed))


def sampled_blocks(k: int, count: int, depth: int) -> list[int]:
    """Which of the blocks behind k: ``depth`` of them in equal distances, the last one included, or all."""
    left = count - 1 - k
    return [k + round(i * left / depth) for i in range(1, depth + 1)] if depth < left else list(range(k + 1, count))


def fresh_copy(block: nn.Module) -> nn.Module:
    """A copy whose layers have drawn new weights."""
    made = copy.deepcopy(block)
    for layer in made.modules():
        if callable(reset := getattr(layer, "reset_parameters", None)):
            reset()
    return made


def adapter(given: Shape, wanted: Shape) -> nn.Module:
    """What lets a block follow on another than the one before it: a 1x1 convolution, or a linear layer, if need be."""
    if given == wanted:
        return nn.Identity()
    if len(given) == len(wanted) == 3:
        return nn.Conv2d(given[0], wanted[0], 1, stride=max(1, given[1] // wanted[1]), bias=False)
    if given[:-1] == wanted[:-1]:
        return nn.Linear(given[-1], wanted[-1], bias=False)
    raise ValueError(f"blocks: one gives {list(given)}, but another takes {list(wanted)}: use auxiliary='pool'.")
